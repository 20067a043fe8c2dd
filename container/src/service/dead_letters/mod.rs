//! Counts, lists, retries and deletes dead letters on every broker.
//!
//! A *dead letter*, or *letter* for short, is a message that a listener has given up on.
//!
//! This folder may use the brokers' client API, the listeners' containers, `instances` and the
//! catalogs of `messages`. It reaches a data source only through `LetterTable`.
//!
//! The design separates two questions. The first question is where the letters are stored. The
//! `LetterSource` trait hides the differences:
//!
//! | Source | Broker | How a letter is taken |
//! | --- | --- | --- |
//! | `browsed` | Corriere, ActiveMQ, PostgreSQL | With a selector, or by its position on PostgreSQL |
//! | `ordered` | Kafka, NATS, RabbitMQ | By consuming the queue from its start |
//! | `table` | Any broker, if the `collector` moves the letters into a table | By reading its row |
//!
//! The second question is how a letter reaches its listener. The answer is the same for all
//! sources: a worker of this process takes the letter (`listener_container::Retry`). Nothing is
//! resent, so no other consumer can see the letter. The letter is removed only after it has been
//! handled.

mod browsed;
pub(super) mod collector;
mod error;
mod former;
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
