//! The JSON types of the admin API.
//!
//! Timestamps are milliseconds since the Unix epoch. A destination is written as `queue://NAME` or
//! `topic://NAME`, and a name without a prefix is a queue. Request types reject unknown fields.

mod backup;
mod cluster;
mod operations;
mod status;
mod target;
mod transaction;

pub use backup::*;
pub use cluster::*;
pub use corriere_json::{BodyData, InvalidMessage, MessageData, TypedValue};
pub use operations::*;
pub use status::*;
pub use target::*;
pub use transaction::*;
