//! Shutdown signal handling.

use std::time::Duration;

use tokio::time::Instant;

use crate::application::Error;

/// The period in which a repeat of the same signal is ignored. A signal can arrive twice because
/// `timeout(1)` and some supervisors send it to both the process and its process group.
const DEBOUNCE_WINDOW: Duration = Duration::from_millis(500);

/// Debounces shutdown signals, so that a signal delivered twice in quick succession is treated as
/// one shutdown request.
#[derive(Debug, Default)]
struct Requests {
    last: Option<(&'static str, Instant)>,
}

impl Requests {
    /// Returns whether `signal` is a new shutdown request rather than a duplicate.
    fn is_new(&mut self, signal: &'static str, now: Instant) -> bool {
        let repeats = |(last, at): (&str, Instant)| {
            last == signal && now.saturating_duration_since(at) < DEBOUNCE_WINDOW
        };
        if self.last.is_some_and(repeats) {
            return false;
        }
        self.last = Some((signal, now));
        true
    }
}

/// Listens for Ctrl-C and SIGTERM.
#[cfg(unix)]
#[derive(Debug)]
pub struct Signals {
    interrupt: tokio::signal::unix::Signal,
    terminate: tokio::signal::unix::Signal,
    requests: Requests,
}

#[cfg(unix)]
impl Signals {
    const INTERRUPT: &str = "SIGINT";
    const TERMINATE: &str = "SIGTERM";

    /// Installs handlers for SIGINT and SIGTERM, so that these signals no longer kill the process.
    pub fn listen() -> Result<Self, Error> {
        use tokio::signal::unix::{SignalKind, signal};

        Ok(Self {
            interrupt: signal(SignalKind::interrupt()).map_err(Error::Signals)?,
            terminate: signal(SignalKind::terminate()).map_err(Error::Signals)?,
            requests: Requests::default(),
        })
    }
}

/// Listens for Ctrl-C and Ctrl-Break. Ctrl-Break is the event that a parent process can send to a
/// single child process.
#[cfg(windows)]
#[derive(Debug)]
pub struct Signals {
    interrupt: tokio::signal::windows::CtrlC,
    terminate: tokio::signal::windows::CtrlBreak,
    requests: Requests,
}

#[cfg(windows)]
impl Signals {
    const INTERRUPT: &str = "Ctrl-C";
    const TERMINATE: &str = "Ctrl-Break";

    /// Installs handlers for Ctrl-C and Ctrl-Break, so that these events no longer kill the
    /// process.
    pub fn listen() -> Result<Self, Error> {
        Ok(Self {
            interrupt: tokio::signal::windows::ctrl_c().map_err(Error::Signals)?,
            terminate: tokio::signal::windows::ctrl_break().map_err(Error::Signals)?,
            requests: Requests::default(),
        })
    }
}

impl Signals {
    /// Waits for the next non-duplicate signal and returns its name. Cancel safe.
    pub async fn next(&mut self) -> &'static str {
        loop {
            let signal = tokio::select! {
                _ = self.interrupt.recv() => Self::INTERRUPT,
                _ = self.terminate.recv() => Self::TERMINATE,
            };
            if self.requests.is_new(signal, Instant::now()) {
                return signal;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE_MILLI: Duration = Duration::from_millis(1);

    #[test]
    fn duplicate_signals_within_the_debounce_window_are_ignored() {
        let mut requests = Requests::default();
        let start = Instant::now();
        assert!(requests.is_new("SIGTERM", start));
        assert!(!requests.is_new("SIGTERM", start));
        assert!(!requests.is_new("SIGTERM", start + DEBOUNCE_WINDOW - ONE_MILLI));
        // Ignored duplicate signals do not extend the debounce window.
        assert!(requests.is_new("SIGTERM", start + DEBOUNCE_WINDOW));
    }

    #[test]
    fn sigint_right_after_sigterm_is_treated_as_a_second_shutdown_request() {
        let mut requests = Requests::default();
        let start = Instant::now();
        assert!(requests.is_new("SIGTERM", start));
        assert!(requests.is_new("SIGINT", start + ONE_MILLI));
    }
}
