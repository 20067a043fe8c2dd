//! Handles the client's frames and the provider's deliveries and confirmations.
//!
//! An error that a handler returns to the event loop closes the connection. Errors that concern a
//! single message or link are reported to the client by the handler.

mod attach;
mod completion;
mod coordinator;
mod deliver;
mod detach;
mod send;
mod settle;

pub(super) use detach::Ending;
