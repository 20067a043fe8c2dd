//! The JSON types of the admin API.
//!
//! Timestamps are milliseconds since the Unix epoch. A destination is written as `queue://NAME` or
//! `topic://NAME`, and a name without a prefix is a queue. Request types reject unknown fields.

mod backup;
mod cluster;
mod message;
mod operations;
mod saga;
mod status;
mod transaction;
mod value;

pub use backup::*;
pub use cluster::*;
pub use message::*;
pub use operations::*;
pub use saga::*;
pub use status::*;
pub use transaction::*;
pub use value::*;
