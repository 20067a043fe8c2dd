//! Finds Cargo's output directories from a running test binary. The NATS provider's tests include
//! this file too.

use std::env;
use std::path::PathBuf;

/// Returns the directory of the running binary's profile, such as `target/debug`.
///
/// # Panics
/// Panics if the binary has been moved out of that directory.
#[must_use]
pub fn profile() -> PathBuf {
    let binary = env::current_exe().expect("the test binary has a path");
    // Cargo does not promise how deep below this directory a test binary is.
    let mut directories = binary.ancestors();
    let found = directories.find(|directory| directory.join(".cargo-lock").exists());
    found
        .expect("the test binary is in Cargo's target directory")
        .to_owned()
}

/// Returns the target directory, into which `cargo xtask` installs servers and clients.
#[must_use]
pub fn root() -> PathBuf {
    let mut directory = profile();
    directory.pop();
    directory
}
