//! Test doubles for the broker's storage: [`SimFileSystem`] simulates crashes and I/O errors, and
//! [`FakeStore`] is a message store that a test controls.

mod fake;
mod fs;
#[cfg(test)]
mod tests;

pub use fake::FakeStore;
pub use fs::{CrashMode, Fault, Operation, SimFileSystem};
