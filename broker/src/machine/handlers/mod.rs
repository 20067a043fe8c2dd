//! The input handlers of `Machine`. Handlers implement the operations that span several components of the
//! state machine.
//!
//! The `step` module routes each input to a handler. A message passes through the other modules in this
//! order:
//!
//! 1. `flow_control` delays the message if the broker has no space for it.
//! 2. `routing` finds the message's recipients, and `send` and `publish` enqueue the message.
//! 3. `dispatch` passes the message to a consumer.
//! 4. `ack`, `transaction` or `dead_letter` removes the message, or `requeue` returns it to its queue.

mod access;
mod ack;
mod admin;
mod advisory;
mod browse;
mod complexity;
mod connection;
mod dead_letter;
mod deletion;
mod discard;
mod dispatch;
mod duplicate_id;
mod flow_control;
mod last_value;
mod limits;
mod mailbox;
mod pages;
mod paging;
mod publish;
mod queue_state;
mod quota;
mod recovery;
mod rename;
mod replay;
mod requeue;
mod retain;
mod routing;
mod schedule;
mod send;
mod send_hooks;
mod spill;
mod status;
mod step;
mod subscribe;
mod temporary;
mod transaction;
mod will;
