//! Handlers that translate OpenWire commands to provider commands. The `commands` module routes
//! each command to its handler.

mod acks;
mod commands;
mod consumers;
mod durable;
mod prefetch;
mod send;
mod sessions;
mod temporary;
mod transactions;

use super::confirmations::{PendingAction, Responder};
use super::connection::Connection;
use super::exceptions::Rejection;
