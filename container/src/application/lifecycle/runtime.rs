//! Runtime support for `#[corriere::main]`.

use std::future::poll_fn;
use std::pin::pin;
use std::process::{ExitCode, Termination};
use std::time::Duration;

use crate::application::plan::check;
use crate::internal::LogWriterInternals;
use crate::observability::{LogWriter, logging};

/// Sets up logging to standard error and runs an async `main` on a multi-threaded runtime. If
/// `CORRIERE_CHECK` is set, the exit code indicates whether the configuration is valid.
///
/// # Panics
/// Panics if the runtime cannot be created.
pub fn run_main<F: Future<Output: Termination>>(main: F) -> ExitCode {
    LogWriter::capture_panics();
    logging::begin_bootstrap();

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap_or_else(|error| panic!("cannot start the tokio runtime: {error}"));

    let mut main = pin!(main);
    let output = runtime.block_on(poll_fn(|context| {
        let poll = main.as_mut().poll(context);
        // As soon as `main` yields, work can run on other threads, which need a global `tracing`
        // subscriber.
        logging::finish_bootstrap();
        poll
    }));

    // Graceful shutdown is over. Do not let a stuck blocking call keep the process alive.
    runtime.shutdown_timeout(Duration::from_secs(1));
    logging::flush();

    // If any `CORRIERE_CHECK` validation ran, its results determine the exit code. Several
    // validations may have failed, but `main` can return only one error.
    LogWriter::finish(1, || check::exit_code().unwrap_or_else(|| output.report()))
}
