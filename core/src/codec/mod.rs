//! The binary encoding of messages, shared by the journal, the spill file and the SQL store.

pub mod fields;
pub mod message;
