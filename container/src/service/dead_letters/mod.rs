//! Counts, lists, retries and deletes the messages on which listeners have given up, on every broker.
//!
//! This folder may use the brokers' client API, the listeners' containers, `instances` and the catalogs of `messages`. It
//! reaches a data source only through `LetterTable`.
//!
//! Two questions are independent. The first is where the letters are, which a `LetterSource` hides:
//!
//! | Source | Broker | Takes a letter by |
//! | --- | --- | --- |
//! | `browsed` | Corriere, ActiveMQ, PostgreSQL | a selector, or on PostgreSQL its position |
//! | `ordered` | Kafka, NATS, RabbitMQ | consuming the queue from its start |
//! | `table` | any, if the `collector` moves the letters from one of the above | its row |
//!
//! The second question is how a letter reaches its listener, and has one answer: a worker of this process takes it
//! (`listener_container::Retry`). Nothing is resent, so nobody else can see the letter. It is removed only afterwards.

mod browsed;
pub(super) mod collector;
mod error;
mod letters;
mod listed;
pub(crate) mod model;
mod ordered;
mod owner;
pub(super) mod remote;
mod run;
mod source;
mod table;

pub(super) use self::letters::Letters;
pub use self::model::{CauseGroup, Causes, Edit, LetterCounts};
pub(super) use self::model::{Filter, LetterSelection};
pub(super) use self::run::{LetterAction, LetterOperation};
pub use self::table::{LetterQuery, LetterTable};
