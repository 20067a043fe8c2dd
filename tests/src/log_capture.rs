//! Captures `tracing` output so that tests can assert on it.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::io::Write;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, ThreadId};

use tracing::Level;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::FmtSpan;

/// Captured log output, as the text of each event and the thread that logged it.
#[derive(Clone, Debug, Default)]
pub struct LogCapture(Arc<Mutex<Vec<(ThreadId, String)>>>);

impl LogCapture {
    /// Starts capturing log events and span closes at `level` or above, on all threads. Later calls
    /// return the same capture and ignore `level`.
    ///
    /// A thread-local subscriber would miss events, because `tracing` disables a callsite for all
    /// threads if the first thread to reach it has no subscriber.
    pub fn global(level: Level) -> Self {
        static CAPTURE: OnceLock<LogCapture> = OnceLock::new();
        let lines = CAPTURE.get_or_init(|| {
            let lines = Self::default();
            let subscriber = tracing_subscriber::fmt()
                .with_writer(lines.clone())
                .with_ansi(false)
                .with_max_level(level)
                .with_span_events(FmtSpan::CLOSE)
                .finish();
            tracing::subscriber::set_global_default(subscriber).unwrap();
            lines
        });
        lines.clone()
    }

    /// Captures the current thread's events at `INFO` or above until the guard is dropped.
    pub fn capture() -> (Self, tracing::subscriber::DefaultGuard) {
        Self::capture_at(Level::INFO)
    }

    /// Captures the current thread's events at `level` or above until the guard is dropped.
    pub fn capture_at(level: Level) -> (Self, tracing::subscriber::DefaultGuard) {
        // While only one subscriber exists, `tracing` asks the thread that first reaches an event
        // whether to disable it for all.
        static SECOND_SUBSCRIBER: OnceLock<tracing::Dispatch> = OnceLock::new();
        SECOND_SUBSCRIBER
            .get_or_init(|| tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new()));
        let log = Self::default();
        let subscriber = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(log.clone());
        (
            log,
            tracing::subscriber::set_default(subscriber.with_max_level(level).finish()),
        )
    }

    /// Returns everything that has been logged.
    #[must_use]
    pub fn text(&self) -> String {
        self.0
            .lock()
            .unwrap()
            .iter()
            .map(|(_, text)| text.as_str())
            .collect()
    }

    /// Returns what the calling thread has logged. For a test whose runtime has one thread, that
    /// excludes the output of other tests.
    #[must_use]
    pub fn text_of_this_thread(&self) -> String {
        let (events, current) = (self.0.lock().unwrap(), thread::current().id());
        events
            .iter()
            .filter(|(id, _)| *id == current)
            .map(|(_, text)| text.as_str())
            .collect()
    }

    /// Returns the number of lines that contain `text`.
    #[must_use]
    pub fn lines_with(&self, text: &str) -> usize {
        self.lines_containing(&[text]).len()
    }

    /// Returns the lines that contain all of `parts`.
    #[must_use]
    pub fn lines_containing(&self, parts: &[&str]) -> Vec<String> {
        let text = self.text();
        let found = text
            .lines()
            .filter(|line| parts.iter().all(|part| line.contains(part)));
        found.map(str::to_owned).collect()
    }
}

impl Write for LogCapture {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let event = (
            thread::current().id(),
            String::from_utf8_lossy(bytes).into_owned(),
        );
        self.0.lock().unwrap().push(event);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogCapture {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}
