//! The state and event loop of an open connection. Each connection runs on its own task.
//!
//! The modules in this directory hold the state of sessions, links and transactions. `handlers`
//! contains the operations that combine them, and `task` contains the event loop. A link on which
//! the client sends is a *producer*, and a link on which the client receives is a *consumer*.

mod acks;
mod consumer;
mod handlers;
mod operation;
mod producer;
mod session;
mod state;
mod task;
mod terminus;
mod transactions;

pub(crate) use session::MAX_CHANNEL;
pub(crate) use state::Connection;
pub(crate) use terminus::SHARED_SUBSCRIPTIONS;
