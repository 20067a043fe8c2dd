//! Socket I/O, backpressure and memory accounting for every protocol that keeps a connection open.
//!
//! A protocol supplies a codec and an event loop, and [`Driver`] documents how to write that loop. The other
//! types are its parts:
//!
//! | Type | Responsibility |
//! | --- | --- |
//! | [`Reader`] | The read buffer and the inactivity timeout |
//! | [`Writer`] | Write batching and heartbeats |
//! | [`Pending`] | The commands that the provider has not completed |
//! | [`Budget`] | The memory that all connections of one user may hold |
//! | [`Limits`] | The limits of one connection |
//!
//! A client needs only a [`Reader`] and a [`Writer`].

mod budget;
mod connection;
mod deadline;
mod error;
mod limits;
mod meter;
mod pending;
mod pool;
mod reader;
mod share;
#[cfg(test)]
mod tests;
mod writer;

pub use budget::Budget;
pub(crate) use budget::Budgets;
pub use connection::{Demand, Driver, Event, Output, close};
pub use deadline::TransferDeadline;
pub use error::{BUFFERED_BYTES_SETTING, Error};
pub use limits::{Limits, SMALL_FRAME_BYTES, parse_max_frame_size};
pub use meter::Meter;
pub use pending::{Cost, Outcome, Pending};
pub use reader::{IdleTimeout, Reader};
pub use writer::{WriteEvent, Writer};
