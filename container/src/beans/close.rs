//! Support for `#[corriere::bean(close = "…")]`.
//!
//! Close methods take `&self` rather than `self`, so that shutdown can close a bean without waiting
//! for handlers to release it.

use std::error::Error as StdError;
use std::future::{Ready, ready};
use std::marker::PhantomData;
use std::sync::Arc;

use corriere_core::panic::{catch_panic, catch_panic_sync};
use futures_core::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio_util::task::AbortOnDropHandle;
use tracing::Span;

use super::Bean;

/// The error returned by a close method.
pub type CloseError = Box<dyn StdError + Send + Sync>;

/// The result of closing a bean.
pub type CloseResult = Result<(), CloseError>;

/// Wraps the return value of a bean's close method. The wrapper gives generated code a single
/// `finish` method that works for both synchronous and async close methods.
#[derive(Debug)]
pub struct CloseOutput<R>(pub R);

impl<F: Future + Send> CloseOutput<F> {
    /// Awaits an async close method.
    ///
    /// # Errors
    /// Returns the close method's error.
    pub async fn finish(self) -> CloseResult
    where
        F::Output: IntoCloseResult,
    {
        self.0.await.into_close_result()
    }
}

/// Adapts the return value of a synchronous close method so that it can be awaited.
pub trait SyncClose {
    /// The close method's return type.
    type Output;

    /// Wraps the close method's result in a future that is immediately ready.
    fn finish(self) -> Ready<CloseResult>
    where
        Self::Output: IntoCloseResult;
}

impl<R> SyncClose for CloseOutput<R> {
    type Output = R;

    fn finish(self) -> Ready<CloseResult>
    where
        R: IntoCloseResult,
    {
        ready(self.0.into_close_result())
    }
}

/// Whether a close method is async or blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseKind {
    /// The method is async.
    Async,
    /// The method may block, so it runs on the blocking thread pool.
    Blocking,
}

/// Compile-time probe that uses a close method's return type to determine whether the method is
/// async or blocking. See [`CloseKind`].
#[derive(Debug)]
pub struct CloseProbe<R>(PhantomData<R>);

impl<R> CloseProbe<R> {
    /// Creates a `CloseProbe` for the return type of a close method. The method is used only for
    /// type inference and is not called.
    #[must_use]
    pub fn of<T: 'static>(_method: fn(&'static T) -> R) -> Self {
        Self(PhantomData)
    }
}

impl<F: Future> CloseProbe<F> {
    /// Returns [`CloseKind::Async`], because the close method returns a future.
    #[must_use]
    pub fn kind(&self) -> CloseKind {
        CloseKind::Async
    }
}

/// Fallback for [`CloseProbe`] that classifies a close method as blocking if it does not return a
/// future.
pub trait NotAsync {
    /// Returns [`CloseKind::Blocking`].
    fn kind(&self) -> CloseKind {
        CloseKind::Blocking
    }
}

impl<R> NotAsync for CloseProbe<R> {}

/// A type-erased close method, bound to its bean.
pub(super) struct Closer {
    kind: CloseKind,
    method: Arc<dyn Fn() -> BoxFuture<'static, CloseResult> + Send + Sync>,
}

impl Closer {
    pub(super) fn new<T: Send + Sync + 'static>(
        bean: Bean<T>,
        kind: CloseKind,
        close: fn(Bean<T>) -> BoxFuture<'static, CloseResult>,
    ) -> Self {
        Self {
            kind,
            method: Arc::new(move || close(bean.clone())),
        }
    }

    /// Calls the bean's close method. If the method panics, returns the panic message as `Err`. A
    /// blocking close method that has started keeps running even if this future is dropped.
    pub(super) async fn close(&self) -> Result<CloseResult, String> {
        match self.kind {
            CloseKind::Async => catch_panic::<BoxFuture<'static, CloseResult>>(&*self.method).await,
            CloseKind::Blocking => {
                let method = Arc::clone(&self.method);
                let runtime = Handle::current();
                let span = Span::current();
                // The future only wraps a blocking close method, so it completes on its first poll.
                let call =
                    move || span.in_scope(|| catch_panic_sync(|| runtime.block_on(method())));
                // A join error means that the runtime is shutting down.
                AbortOnDropHandle::new(spawn_blocking(call))
                    .await
                    .unwrap_or_else(|error| Ok(Err(error.into())))
            }
        }
    }
}

/// Implemented for the types that a close method may return: `()` and `Result`. The `Ok` value of a
/// `Result` is ignored.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a valid return type for the close method of a `#[corriere::bean]`",
    label = "expected `()` or `Result<_, E>` where `E: std::error::Error + Send + Sync + 'static`"
)]
pub trait IntoCloseResult {
    /// Converts the return value into a [`CloseResult`].
    ///
    /// # Errors
    /// Returns the close method's error.
    fn into_close_result(self) -> CloseResult;
}

impl IntoCloseResult for () {
    fn into_close_result(self) -> CloseResult {
        Ok(())
    }
}

impl<T, E: Into<CloseError>> IntoCloseResult for Result<T, E> {
    fn into_close_result(self) -> CloseResult {
        self.map(drop).map_err(Into::into)
    }
}
