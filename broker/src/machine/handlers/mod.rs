//! The input handlers of `Machine`, which implement the operations that span several of its
//! components. `docs/architecture.md` follows a send through them.
//!
//! The handlers form layers. Each may call only its own and lower layers, which
//! `cargo xtask lint cycles` checks from the comments below. To cause work in a higher layer, use
//! the work list, a `Task`, a `Timer` or an `OnStored`.

// Layer 1: replies, reports, charges, routes and memory. Nothing here adds a message to a queue or
// removes one.
mod advisory;
mod complexity;
mod discard;
mod duplicate_id;
mod paging;
mod queue_state;
mod quota;
mod reply;
mod retain;
mod routing;
mod send_hooks;
mod spill;
mod warning;
mod work_list;

// Layer 2: a message's life in its queue.
mod browse;
mod dead_letter;
mod enqueue;
mod last_value;
mod page_in;
mod pages;
mod publish;
mod requeue;

// Layer 3: admission.
mod eviction;
mod limits;
mod message_size;

// Layer 4: the messages that the broker sends itself.
mod replay;
mod schedule;
mod will;

// Layer 5: consumers, transactions and destinations.
mod ack;
mod connection;
mod deletion;
mod rename;
mod subscribe;
mod subscription_change;
mod temporary;
mod transaction;

// Layer 6: clients' sends.
mod flow_control;
mod send;

// Layer 7: dispatch, and the requests that combine the layers below.
mod access;
mod admin;
mod announce;
mod dispatch;
mod mailbox;
mod recovery;
mod status;

// Layer 8: the entry point.
mod step;
