//! Captures log output for assertions.

use std::net::SocketAddr;

use corriere_tests::log_capture::LogCapture;
use tracing::Level;

pub(crate) fn capture_warnings() {
    LogCapture::global(Level::WARN);
}

/// Returns the log output of all tests in this process.
pub(crate) fn logged() -> String {
    LogCapture::global(Level::WARN).text()
}

/// Returns the current test's log lines for a client address. Ignores other tests, which may reuse
/// the port.
pub(crate) fn logged_for(peer: SocketAddr) -> Vec<String> {
    let log = LogCapture::global(Level::WARN).text_of_this_thread();
    let peer_field = format!("peer={peer} ");
    log.lines()
        .filter(|line| line.contains(&peer_field))
        .map(str::to_owned)
        .collect()
}
