//! The binary encoding of messages, shared by the journal, the spill file, the SQL store and the
//! outbox.

pub mod fields;
pub mod message;
