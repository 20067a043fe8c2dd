//! Runs lease renewals on a separate thread, so that no lease is lost when a handler blocks the
//! application's runtime.

use std::{io, thread};

use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tracing::dispatcher;

/// Runs `renewals` on a new thread with its own runtime. The thread stops when `renewals` completes
/// or the returned future is dropped.
///
/// # Errors
/// Fails if the thread cannot start, or panics.
pub async fn run_on_own_thread(
    renewals: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
    let (mut done, result) = oneshot::channel();
    let log = dispatcher::get_default(Clone::clone);

    thread::Builder::new()
        .name("corriere-lease".to_owned())
        .spawn(move || {
            let _log = dispatcher::set_default(&log);
            let until_dropped = async {
                tokio::select! {
                    () = renewals => {}
                    () = done.closed() => {}
                }
            };

            let result = Builder::new_current_thread()
                .enable_all()
                .build()
                .map(|runtime| {
                    runtime.block_on(until_dropped);
                    // A name lookup may hang, so the thread does not wait for the runtime's
                    // blocking tasks.
                    runtime.shutdown_background();
                });
            _ = done.send(result);
        })?;

    result.await.map_err(io::Error::other)?
}
