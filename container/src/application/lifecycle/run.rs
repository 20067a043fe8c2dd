//! Runs an application, and optionally a service such as an HTTP server, until a shutdown signal
//! arrives.

use std::convert::Infallible;
use std::error::Error as StdError;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{join, maybe_done};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::Application;
use super::signals::Signals;
use crate::application::Error;

/// A future that completes when the service passed to [`Application::run_with`] must begin to shut
/// down.
#[derive(Debug)]
pub struct ShutdownSignal(oneshot::Receiver<Infallible>);

impl Future for ShutdownSignal {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        Pin::new(&mut self.0).poll(context).map(drop)
    }
}

/// Installs handlers for Ctrl-C and SIGTERM, and returns a future that yields the name of the first
/// signal.
///
/// Use this function in a program that stops the application itself, such as a batch job that
/// prints a report before it stops. In a service, call [`Application::run_until_shutdown`] instead.
///
/// The signal handlers stay installed after the future is dropped, so Ctrl-C and SIGTERM no longer
/// end the process.
///
/// ```no_run
/// use corriere::application::termination_signal;
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let signal = termination_signal()?;
///     let app = Application::start().await?;
///     println!("interrupted by {}", signal.await);
///     app.stop().await;
///     Ok(())
/// }
/// ```
///
/// # Errors
/// Returns [`Error::Signals`] if the handlers cannot be installed.
pub fn termination_signal() -> Result<impl Future<Output = &'static str>, Error> {
    let mut signals = Signals::listen()?;
    Ok(async move { signals.next().await })
}

impl Application {
    /// Runs the application until it is told to shut down, and then calls [`Application::stop`].
    ///
    /// The shutdown begins when the process receives Ctrl-C or SIGTERM, or when the embedded broker
    /// fails. On Windows, Ctrl-Break takes the place of SIGTERM. If the program also serves
    /// requests, use [`Application::run_with`] instead.
    ///
    /// A second signal aborts the graceful shutdown. However, a repeat of the same signal within
    /// 500 ms is ignored, because some supervisors signal both the process and its process group.
    /// Cancelling the returned future stops the application immediately.
    ///
    /// # Errors
    /// - [`Error::Signals`] if the signal handlers cannot be installed.
    /// - [`Error::Interrupted`] if a second signal aborts the shutdown.
    /// - [`Error::Extension`] if the embedded broker fails.
    pub async fn run_until_shutdown(self) -> Result<(), Error> {
        self.run_with(|shutdown| async {
            shutdown.await;
            Ok::<(), Infallible>(())
        })
        .await
    }

    /// Runs the application together with a service that uses it, such as an HTTP server.
    ///
    /// This method otherwise behaves like [`Application::run_until_shutdown`]. The service stops
    /// before the beans and the broker, so its in-flight requests can still send and receive
    /// messages.
    ///
    /// When shutdown begins, the readiness check starts to fail, the [`ShutdownSignal`] completes,
    /// and the listeners stop taking messages. If the service needs replies from one of the
    /// listeners, give that listener a negative `phase`. The listener then keeps running until the
    /// service has returned.
    ///
    /// The service and the listeners share the deadline of [`Application::stop`]. The service is
    /// cancelled after the longest `shutdown_timeout` of any listener (default: 20 s).
    ///
    /// The application also stops if the service returns on its own.
    ///
    /// ```no_run
    /// use corriere::application::ShutdownSignal;
    /// use corriere::prelude::*;
    ///
    /// async fn serve(shutdown: ShutdownSignal) -> std::io::Result<()> {
    ///     // With axum: `axum::serve(socket, router).with_graceful_shutdown(shutdown).await`.
    ///     shutdown.await;
    ///     Ok(())
    /// }
    ///
    /// #[corriere::main]
    /// async fn main() -> Result<(), Error> {
    ///     Application::start().await?.run_with(serve).await
    /// }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Service`] if the service fails. See also
    /// [`Application::run_until_shutdown`].
    pub async fn run_with<S, E>(
        mut self,
        service: impl FnOnce(ShutdownSignal) -> S,
    ) -> Result<(), Error>
    where
        S: IntoFuture<Output = Result<(), E>>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let mut signals = self.signals.take().map_or_else(Signals::listen, Ok)?;
        // A script should wait for this log line before it sends a signal. Until the signal
        // handlers are installed, a signal kills the process.
        tracing::info!("application is running until it receives Ctrl-C or SIGTERM");

        let mut failure = pin!(maybe_done(self.extensions.failure()));
        let (running, shutdown) = oneshot::channel();
        let mut service = Box::pin(service(ShutdownSignal(shutdown)).into_future());
        let mut result = None;
        tokio::select! {
            signal = signals.next() => tracing::info!("received {signal}; stopping the application"),
            () = &mut failure => tracing::error!("the broker failed; shutting down"),
            returned = &mut service => result = Some(returned),
        }

        let service_ended = CancellationToken::new();
        let deadline = self.begin_stop(&service_ended);
        drop(running);

        let service = async {
            let result = match result {
                Some(result) => result,
                None => tokio::time::timeout(deadline.left_for_work(), service).await.unwrap_or_else(|_| {
                    let timeout = deadline.shutdown_timeout;
                    tracing::warn!(
                        "the service did not stop within {timeout:?} (`shutdown_timeout`) and was cancelled"
                    );
                    Ok(())
                }),
            };
            service_ended.cancel();
            result
        };

        let stop = async {
            let (result, _) = join(
                service,
                self.finish_stop_boxed(deadline, service_ended.clone()),
            )
            .await;
            // An extension can also fail while it stops.
            failure.as_mut().now_or_never();
            if let Some(error) = failure.take_output() {
                return Err(error);
            }
            result.map_err(|error| Error::Service(error.into()))
        };

        tokio::select! {
            result = stop => result,
            _ = signals.next() => Err(Error::Interrupted),
        }
    }
}
