//! Watch a service in a browser: its flow, listeners, messages, dead letters, jobs, sagas and outbox.
//!
//! `management.console = true` serves the console at <http://127.0.0.1:9464/console>. To put it behind the application's own
//! login instead, mount [`router`].

pub use corriere_console::{Operator, Redactor, mermaid, router};
