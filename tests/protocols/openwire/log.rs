//! Captures log output for assertions.

use std::cell::RefCell;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::{Mutex, Once};

use tracing::Level;

/// The log output of all tests in this process.
static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

thread_local! {
    /// The log output of the current test. A thread-local is enough, because the test's runtime has one
    /// thread.
    static TEST_LOG: RefCell<String> = const { RefCell::new(String::new()) };
}

struct Log;

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.lock().unwrap().extend_from_slice(bytes);
        TEST_LOG.with_borrow_mut(|log| log.push_str(&String::from_utf8_lossy(bytes)));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

pub(crate) fn capture_warnings() {
    capture_logs(Level::WARN);
}

/// Starts capturing logs up to `level`. Only the first call in a process has an effect.
pub(crate) fn capture_logs(level: Level) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let subscriber = tracing_subscriber::fmt().with_ansi(false).with_max_level(level).with_writer(|| Log);
        tracing::subscriber::set_global_default(subscriber.finish()).unwrap();
    });
}

pub(crate) fn logged() -> String {
    String::from_utf8(LOG.lock().unwrap().clone()).unwrap()
}

/// Returns the current test's log lines for a client address. Ignores other tests, which may reuse the port.
pub(crate) fn logged_for(peer: SocketAddr) -> Vec<String> {
    let log = TEST_LOG.with_borrow(String::clone);
    let peer_field = format!("peer={peer} ");
    log.lines().filter(|line| line.contains(&peer_field)).map(str::to_owned).collect()
}
