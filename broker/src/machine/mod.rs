//! The broker's delivery logic as a sans-I/O state machine. See [`Machine`] for the calling
//! protocol.
//!
//! The state is divided into components, listed as the fields of [`Machine`]. Each component keeps
//! its fields private and does not depend on `Machine`. Operations that span components are in
//! `handlers`.
//!
//! The machine is deterministic: it owns no thread, clock, socket or file, and it never depends on
//! hash order. Tests can therefore replay any history of inputs and compare the effects with a
//! reference model.

mod accounts;
mod admission;
mod advisories;
mod attempts;
mod budget;
mod cache;
mod clients;
mod context;
mod continuation;
mod destinations;
mod errors;
mod facts;
mod footprint;
mod handlers;
mod ids;
mod io;
mod late_states;
mod mailboxes;
mod paging;
mod queue;
mod retry_queries;
mod scheduler;
mod sequence_map;
mod state;
mod store_writes;
mod tasks;
mod timers;
mod transactions;
mod transfers;
mod uncommitted;
mod unsettled;
mod usage;
mod warnings;

pub use budget::StepLimits;
pub(crate) use ids::MessageKey;
pub use ids::{BatchId, ConnectionKey, ConsumerKey, Location, PageKey, RequestId};
pub use io::{
    AdminAction, AdminRequest, Batch, Discard, Effects, FlowWarning, Input, MessageOperation,
    QuarantinedMessage, SlotUpdate, SpillRequest,
};
pub(crate) use mailboxes::common_topic as mailbox_topic;
pub(crate) use queue::{AgeProbe, RetryState};
pub use queue::{BrowseCursor, BrowsedMessage};
pub(crate) use scheduler::{JobCandidate, job, time_zone};
pub(crate) use sequence_map::SequenceMap;
pub use state::Machine;
