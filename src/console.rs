//! Watch a service in a browser: its flow, listeners, messages, dead letters, jobs, sagas and
//! outbox.
//!
//! Set `management.console = true` to serve the console at <http://127.0.0.1:9464/console>. To put
//! the console behind your application's own login instead, mount [`router`] in your web server.

pub use corriere_console::{Operator, Redactor, mermaid, router};
