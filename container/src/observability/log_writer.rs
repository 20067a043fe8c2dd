//! Writes the log on a thread of its own, so that a blocked standard error cannot block the
//! program.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use corriere_core::log::DROPPED_LINES;
use corriere_core::text::Escaped;
use easy_ext::ext;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::shorten::shorten;

const MAX_QUEUED_BYTES: usize = 4 << 20;
/// The maximum time per second that the program spends waiting for log output.
///
/// Within this limit, a line is written before its caller
/// continues, so that the last lines before a crash or an exit are not lost.
const MAX_WAIT_PER_SECOND: Duration = Duration::from_millis(20);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The queue of lines for standard error, or `None` if its thread could not be started.
static STANDARD_ERROR: LazyLock<Option<Arc<LineQueue>>> =
    LazyLock::new(|| LineQueue::start(io::stderr()).ok());

/// A writer to standard error that lets the program continue even if nobody reads the output. The
/// default log uses this writer.
///
/// Each write is treated as one line. Up to 4 MiB of lines are queued in memory. Further lines are
/// dropped, and counted in the metric `corriere_log_dropped_lines_total`.
///
/// [`flush`](Write::flush) waits until the queued lines are written, and fails after 2 s.
/// `#[corriere::main]` flushes the log when `main` ends.
///
/// ```no_run
/// // Needs the crate `tracing-subscriber`.
/// use corriere::observability::LogWriter;
///
/// fn main() {
///     tracing_subscriber::fmt().with_writer(|| LogWriter).init();
/// }
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct LogWriter;

/// The methods of [`LogWriter`] that only Corriere's own crates call.
#[ext(LogWriterInternals)]
pub impl LogWriter {
    /// Replaces the panic hook with one that uses this writer. The default hook blocks on standard
    /// error, and would let the text of a panic forge lines of the log.
    fn capture_panics() {
        std::panic::set_hook(Box::new(|panic| {
            let location = panic.location().map(ToString::to_string);
            let mut text = format!(
                "thread '{}' panicked at {}: {}\n",
                Escaped(thread::current().name().unwrap_or("<unnamed>")),
                location.as_deref().unwrap_or("<unknown>"),
                Escaped(shorten(panic.payload_as_str().unwrap_or("Box<dyn Any>")))
            );
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                text += &format!("stack backtrace:\n{backtrace}");
            }

            _ = Self.write_all(text.as_bytes());
            if cfg!(panic = "abort") || thread::current().name() == Some("main") {
                // The process is probably about to end.
                _ = Self.flush();
            }
        }));
    }

    /// Flushes the log and calls `report`, which may print the error that ends the program.
    ///
    /// If standard error blocks both the flush and `report`, the process exits with `failure_code`,
    /// so that a service manager can restart it.
    fn finish<T>(failure_code: i32, report: impl FnOnce() -> T) -> T {
        let (_reporting, reported) = mpsc::channel::<()>();
        if Self.flush().is_err() {
            _ = thread::Builder::new().spawn(move || {
                if reported.recv_timeout(FLUSH_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                    std::process::exit(failure_code);
                }
            });
        }
        report()
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Some(queue) = &*STANDARD_ERROR else {
            return io::stderr().write(line);
        };
        queue.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if let Some(queue) = &*STANDARD_ERROR
            && !queue.wait_until_written(&mut queue.state.lock(), FLUSH_TIMEOUT)
        {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "standard error is blocked",
            ));
        }
        Ok(())
    }
}

#[derive(Default)]
struct LineQueue {
    state: Mutex<State>,
    line_queued: Condvar,
    line_written: Condvar,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines` and of the line that is being written.
    queued_bytes: usize,
    /// The dropped lines that the log has not mentioned yet.
    unreported_drops: u64,
    /// The start of the second for which `waited` is counted.
    second: Option<Instant>,
    waited: Duration,
}

impl LineQueue {
    fn start(output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let shared = Arc::clone(&queue);
        thread::Builder::new()
            .name("corriere-log".to_owned())
            .spawn(move || shared.write_to(output))?;
        Ok(queue)
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.queued_bytes >= MAX_QUEUED_BYTES {
            state.unreported_drops += 1;
            DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
            return;
        }

        state.queued_bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.line_queued.notify_one();

        let now = Instant::now();
        if state
            .second
            .is_none_or(|start| now - start >= Duration::from_secs(1))
        {
            state.second = Some(now);
            state.waited = Duration::ZERO;
        }
        if let Some(limit) = MAX_WAIT_PER_SECOND.checked_sub(state.waited) {
            self.wait_until_written(&mut state, limit);
            state.waited += now.elapsed();
        }
    }

    /// Returns `false` if lines are still queued after `limit`.
    fn wait_until_written(&self, state: &mut MutexGuard<'_, State>, limit: Duration) -> bool {
        self.line_written
            .wait_while_for(state, |state| state.queued_bytes > 0, limit);
        state.queued_bytes == 0
    }

    fn write_to(&self, mut output: impl Write) {
        let mut state = self.state.lock();
        loop {
            if let Some(line) = state.lines.pop_front() {
                if MutexGuard::unlocked(&mut state, || output.write_all(&line)).is_err() {
                    DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
                }
                state.queued_bytes -= line.len();
                self.line_written.notify_all();
            } else if state.unreported_drops > 0 {
                let lines = std::mem::take(&mut state.unreported_drops);
                MutexGuard::unlocked(&mut state, || {
                    tracing::warn!(
                        lines,
                        "log lines were dropped because standard error was blocked"
                    );
                });
            } else {
                self.line_queued.wait(&mut state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An output that blocks until the test receives the line.
    struct Rendezvous(mpsc::SyncSender<u8>);

    impl Write for Rendezvous {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.send(line[0]).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn blocked_log_keeps_the_oldest_lines_counts_the_rest_and_resumes() {
        let (sender, written) = mpsc::sync_channel(0);
        let queue = LineQueue::start(Rendezvous(sender)).unwrap();
        for number in 0..10 {
            queue.push(&vec![number; MAX_QUEUED_BYTES / 4]);
        }
        assert_eq!(DROPPED_LINES.load(Ordering::Relaxed), 6);
        assert_eq!(written.iter().take(4).collect::<Vec<_>>(), [0, 1, 2, 3]);
        queue.push(&[10]);
        assert_eq!(written.recv(), Ok(10));
    }
}
