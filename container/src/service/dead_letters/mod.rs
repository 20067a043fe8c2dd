//! Counts, lists, retries and deletes the messages on which listeners have given up, on every broker.
//!
//! Two questions are independent. The first is where the letters are, which a `LetterSource` hides:
//!
//! | LetterSource | Broker | Takes a letter by |
//! | --- | --- | --- |
//! | `browsed` | Corriere, ActiveMQ, PostgreSQL | a selector, or on PostgreSQL its position |
//! | `ordered` | Kafka, NATS, RabbitMQ | consuming the queue from its start |
//! | `table` | any, if the `collector` moves the letters from one of the above | its row |
//!
//! The second is how a letter reaches its listener, and has one answer: a worker of this process takes it
//! (`listener_container::retry`). Nothing is resent, so nobody else can see it. The letter is removed only afterwards.

mod browsed;
pub(super) mod collector;
mod error;
mod letters;
mod listed;
mod model;
mod ordered;
mod owner;
pub(super) mod remote;
mod run;
mod source;
mod table;

pub(super) use self::letters::Letters;
pub use self::model::{CauseGroup, Causes, Census, Edit};
pub(super) use self::model::{Filter, LetterSelection};
pub(super) use self::run::{LetterAction, Verb};
pub use self::table::{LetterQuery, LetterTable};
