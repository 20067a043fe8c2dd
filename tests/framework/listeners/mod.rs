//! Listener container tests against the embedded broker.

mod release_barrier;
mod support;

mod acknowledgement;
mod all_modes;
mod back_pressure;
mod batches;
mod broker_errors;
mod call_scope;
mod control;
mod deployments;
mod error_handlers;
mod extension_points;
mod failure_log;
mod failures;
mod forwarding;
mod header_names;
mod holds;
mod in_progress;
mod key_stores;
mod middleware;
mod model;
mod observability;
mod participants;
mod pipeline;
mod postponing;
mod prefetch;
mod reconnect;
mod replies;
mod retry_policy;
mod scaling;
mod selection;
mod shutdown;
mod simulation;
mod topics;
mod unhandled;
