//! Removes a temporary file at Ctrl-C or SIGTERM.

use std::path::Path;
use std::{fs, io, process, thread};

use anyhow::anyhow;
use corriere::application::termination_signal;
use tempfile::NamedTempFile;

use crate::terminal::Terminal;

/// Creates a temporary file in `directory`. From then on, Ctrl-C or SIGTERM removes the file,
/// unless it has been renamed, and ends the program with exit code 2.
pub(crate) fn temporary_file(directory: &Path, terminal: Terminal) -> io::Result<NamedTempFile> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // The handlers come first, so that no signal can kill the process while the file exists.
    let signal = runtime
        .block_on(async { termination_signal() })
        .map_err(io::Error::other)?;
    let file = NamedTempFile::new_in(directory)?;
    let path = file.path().to_owned();
    // The caller may be blocked on the network, so it cannot clean up itself.
    thread::spawn(move || {
        let name = runtime.block_on(signal);
        _ = fs::remove_file(path);
        terminal.report(&anyhow!("interrupted by {name}"));
        process::exit(2);
    });
    Ok(file)
}
