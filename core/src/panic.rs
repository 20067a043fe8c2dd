//! Panic isolation for user-supplied handlers.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

/// Calls `create` and awaits the returned future.
///
/// Catches any panic from creating, polling or dropping the future. This is unwind safe because the
/// future is dropped before this function returns.
///
/// # Errors
/// Returns the panic message if a panic was caught.
pub async fn catch_panic<F: Future + Unpin>(
    create: impl FnOnce() -> F,
) -> Result<F::Output, String> {
    let mut guard = DropGuard(Some(catch_panic_sync(create)?));

    let output = std::future::poll_fn(|context| {
        let Some(future) = &mut guard.0 else {
            return Poll::Pending;
        };
        match catch_panic_sync(|| Pin::new(future).poll(context)) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    })
    .await;

    guard.drop_future()?;
    output
}

/// Calls `function`, catching any panic.
///
/// # Errors
/// Returns the panic message.
#[inline]
pub fn catch_panic_sync<T>(function: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(function)).map_err(into_message)
}

#[cold]
fn into_message(panic: Box<dyn Any + Send>) -> String {
    let text = panic_message(&*panic);
    // Dropping the payload can panic too. In that case, leak the second payload.
    if let Err(nested) = catch_unwind(AssertUnwindSafe(|| drop(panic))) {
        leak(nested);
    }
    text
}

#[allow(clippy::mem_forget, reason = "dropping the payload could panic again")]
fn leak(panic: Box<dyn Any + Send>) {
    std::mem::forget(panic);
}

/// Catches panics from the future's destructor, even when the task is aborted.
struct DropGuard<F>(Option<F>);

impl<F> DropGuard<F> {
    #[inline]
    fn drop_future(&mut self) -> Result<(), String> {
        catch_panic_sync(|| drop(self.0.take()))
    }
}

impl<F> Drop for DropGuard<F> {
    #[inline]
    fn drop(&mut self) {
        if self.0.is_some()
            && let Err(panic) = self.drop_future()
        {
            tracing::error!(panic, "cancelled handler panicked while being dropped");
        }
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "non-string panic payload".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    type BoxFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

    struct PanicsWhenDropped;

    impl Drop for PanicsWhenDropped {
        fn drop(&mut self) {
            panic!("in the drop");
        }
    }

    #[tokio::test]
    async fn panic_is_caught_when_future_is_created_polled_or_dropped() {
        let created = catch_panic::<BoxFuture>(|| panic!("in the constructor")).await;
        assert_eq!(created, Err("in the constructor".to_owned()));
        let polled = catch_panic::<BoxFuture>(|| {
            Box::pin(async {
                tokio::task::yield_now().await;
                panic!("in {}", "the run")
            })
        });
        assert_eq!(polled.await, Err("in the run".to_owned()));
        let dropped = catch_panic(|| {
            let bomb = PanicsWhenDropped;
            Box::pin(std::future::poll_fn(move |_| {
                let _ = &bomb;
                Poll::Ready(1)
            }))
        });
        assert_eq!(dropped.await, Err("in the drop".to_owned()));
        assert_eq!(catch_panic(|| Box::pin(async { 1 })).await, Ok(1));
    }

    #[test]
    fn panic_while_dropping_a_panic_payload_is_caught() {
        let result = catch_panic_sync(|| std::panic::panic_any(PanicsWhenDropped));
        assert_eq!(result, Err("non-string panic payload".to_owned()));
    }

    #[tokio::test]
    async fn panic_while_dropping_a_cancelled_future_is_caught() {
        let mut cancelled = Box::pin(catch_panic::<BoxFuture>(|| {
            let bomb = PanicsWhenDropped;
            Box::pin(async move {
                let _bomb = bomb;
                std::future::pending::<()>().await;
            })
        }));
        assert!(
            std::future::poll_fn(|context| Poll::Ready(
                cancelled.as_mut().poll(context).is_pending()
            ))
            .await
        );
        drop(cancelled);
    }
}
