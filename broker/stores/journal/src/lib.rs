//! The journal: a disk-backed [`MessageStore`](corriere_broker_store::MessageStore). See
//! `docs/journal-format.md` for the file formats.
//!
//! A batch is encoded on the submitting thread and queued. Queued batches share one write and one
//! fsync (group commit). Their records are then applied to an index, which is checkpointed
//! periodically. All I/O goes through [`FileSystem`](corriere_broker_store::fs::FileSystem), so
//! that tests can simulate crashes.

mod attempts;
pub mod backup;
mod checkpoint;
mod dir_lock;
mod directory;
mod error;
mod format;
mod housekeeper;
mod index;
pub mod inspect;
mod maintenance;
mod options;
mod recovery;
mod replacement;
pub mod replica;
mod restore;
mod scrubber;
mod segments;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod write;

pub use attempts::{AttemptsFile, InFlight};
pub use error::OpenError;
pub use options::JournalOptions;
pub use restore::{RestoreError, restore, unpack};
pub use store::JournalStore;
