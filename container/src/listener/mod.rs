//! Listener definitions, and the types used in the signatures of `#[jms_listener]` functions.
//!
//! A message is dead-lettered if its body cannot be converted or a required header is missing. The
//! dead letter records the reason. If a handler panics, the panic is caught and the message is
//! redelivered.

mod batch;
mod blocking;
mod call_context;
pub(crate) mod current;
pub(crate) mod definition;
mod destination_constant;
mod empty_reply;
pub(crate) mod error;
mod from_delivery;
mod handler;
mod header;
pub(crate) mod invocation;
mod outcome;
pub(crate) mod payload_types;
mod probe;
mod reply;
pub mod returned;
mod shutdown;
mod thread;
#[cfg(feature = "validation")]
mod valid;

pub use batch::Batch;
pub use blocking::call_blocking;
pub use call_context::CallContext;
pub use definition::{ListenerDef, ListenerRegistration};
pub use destination_constant::{DestinationConstant, PayloadOf, ReplyOf};
pub use error::{IntoListenerError, ListenerError, OrListenerError, secs};
pub use from_delivery::{FromDelivery, Payload, via};
pub use futures_core::future::BoxFuture;
pub use handler::{Handler, HandlerFn, IntoHandler, PayloadRoute, reject_type_id};
pub use header::FromHeader;
pub use invocation::{Bypass, FailedDelivery, Invocation, Participant};
pub use outcome::{IntoOutcome, Outcome};
pub use payload_types::{PayloadType, PayloadTypes};
pub use probe::{
    ArgumentKind, NoBody, NoContext, PlainReturn, Probe, ReturnKind, Returns, SelectReturn,
    SelectVia,
};
pub use reply::{IntoReply, OutgoingReply, Reply};
pub use shutdown::{Shutdown, ShuttingDown};
#[cfg(feature = "validation")]
pub use valid::Valid;

pub use crate::config::{AckMode, AckModeError, Concurrency, ConcurrencyError};
pub use crate::settlement::{Custody, Disposition};
pub(crate) use current::HANDLED_MESSAGE;
pub(crate) use thread::ListenerThread;
