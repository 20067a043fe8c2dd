//! The web console of a service: its flow, listeners, messages, dead letters, jobs, sagas and
//! outbox.
//!
//! The crate registers itself with the container as an extension, which measures nothing until a
//! console is served or mounted.
//!
//! | Module | Responsibility |
//! | --- | --- |
//! | `routes`, `access`, `audit` | The page, who may read and act, and the record of what they did |
//! | `api` | One module of the HTTP API for each page |
//! | `service` | What all consoles of one application share |
//! | `meters` | Rates and latencies, measured in this process |
//! | `instances` | The summaries of the other instances |
//! | `view`, `redactor` | What is shown of a message |
//! | `counts` | Backlogs and dead letters, which are queried from the broker while a console is open |
//! | `graph` | The nodes and edges of the flow |

mod access;
mod api;
mod audit;
mod counts;
mod error;
mod extension;
mod graph;
mod instances;
mod matching;
mod meters;
mod redactor;
mod routes;
mod service;
mod view;

pub use access::Operator;
pub use graph::mermaid;
pub use redactor::Redactor;
pub use routes::{ServedConsole, router};
