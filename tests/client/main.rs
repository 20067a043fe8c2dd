//! Tests for the client API that need the embedded broker's manual clock, its statistics or an
//! intercepted provider. Behaviour that any broker can show belongs in the `providers` suite.

#![allow(clippy::unwrap_used, reason = "test helpers fail by panicking")]

mod ack_batch;
mod ack_table;
mod acknowledgement;
mod admin;
mod backoff;
mod bodies;
mod browser;
mod close_from_listener;
mod connection;
mod dead_letters;
mod durable;
mod expiry;
mod individual;
mod last_value;
mod listener;
mod mark_delivered;
mod memory;
mod misuse;
mod names;
mod no_local;
mod out_of_order;
mod prefetch;
mod priority;
mod pull;
mod receive;
mod recorder;
mod redelivery;
mod rejected_acks;
mod scheduling;
mod slow_consumers;
mod support;
mod temporary;
mod transactions;
mod unsubscribe;
mod window;
