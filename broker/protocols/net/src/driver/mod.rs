//! Socket I/O, backpressure and memory accounting for every protocol that keeps a connection open.
//!
//! A protocol supplies a codec and an event loop, and [`Driver`] documents how to write that loop.
//! The other types are its parts:
//!
//! | Type | Responsibility |
//! | --- | --- |
//! | [`Reader`] | The read buffer and the inactivity timeout |
//! | [`Writer`] | Write batching and heartbeats |
//! | [`Pending`] | The commands that the provider has not completed |
//! | [`Budget`] | The memory that all connections of one user may hold |
//! | [`Limits`] | The limits of one connection |
//!
//! [`Reader`] and [`Writer`] come from `corriere-socket`, because a client needs them too.

mod budget;
mod connection;
mod deadline;
mod limits;
mod meter;
mod pending;
mod pool;
mod share;
#[cfg(test)]
mod tests;

pub use budget::Budget;
pub(crate) use budget::Budgets;
pub use connection::{Demand, Driver, Event, Output, close};
pub use corriere_socket::{
    BUFFERED_BYTES_SETTING, Error, IdleTimeout, Reader, SMALL_FRAME_BYTES, WriteEvent, Writer,
};
pub use deadline::TransferDeadline;
pub use limits::{Limits, parse_max_frame_size};
pub use meter::Meter;
pub use pending::{Cost, Outcome, Pending};
