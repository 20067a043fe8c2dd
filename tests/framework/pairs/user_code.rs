//! The handlers, the middleware and the error handler of the cases.

use std::future::pending;
use std::sync::Arc;

use corriere::core::{Session, with_session};
use corriere::listener::{Outcome, ShuttingDown};
use corriere::middleware::{ErrorHandler, Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::templates::TemplateError;
use corriere_container::listener::AckMode;
use tokio::runtime::Handle;

use super::ledger::{Call, Ledger, Ledgers, Notes, OwnLedger};
use super::{Ending, Place, SPECIAL_INPUT};
use crate::Extra;

type Handled = Result<(), ListenerError>;

#[jms_listener(queue = "unused")]
pub(super) async fn single(
    delivery: Delivery,
    shutdown: Shutdown,
    ledger: OwnLedger,
    _extra: Extra,
) -> Handled {
    handle(&ledger.0, &[delivery], &shutdown).await
}

#[jms_listener(queue = "unused", batch(size = 3, linger = "5ms"))]
pub(super) async fn batch(
    rows: Batch<u32>,
    shutdown: Shutdown,
    ledger: OwnLedger,
    _extra: Extra,
) -> Handled {
    handle(&ledger.0, rows.deliveries(), &shutdown).await
}

#[jms_listener(queue = "unused")]
#[allow(
    clippy::needless_pass_by_value,
    reason = "listener arguments are owned"
)]
pub(super) fn blocking(
    delivery: Delivery,
    shutdown: Shutdown,
    ledger: OwnLedger,
    extra: Extra,
) -> Handled {
    // A thread that outlives its call must not keep SQLite's write lock.
    drop(extra);
    Handle::current().block_on(handle(&ledger.0, &[delivery], &shutdown))
}

/// Returns the input of `delivery`, and its delivery count.
fn identify(delivery: &Delivery) -> (u32, u32) {
    let input = corriere_tests::client_helpers::text(delivery).parse();
    (input.unwrap(), delivery.delivery_count())
}

async fn handle(ledger: &Arc<Ledger>, deliveries: &[Delivery], shutdown: &Shutdown) -> Handled {
    ledger.release_leftovers().await;
    let inputs = Vec::from_iter(deliveries.iter().map(|it| identify(it).0));
    let ending = if inputs.contains(&SPECIAL_INPUT) {
        ledger.case.ending
    } else {
        Ending::Success
    };

    let place = ledger.case.place;
    let call = if ledger.has_transaction() || place == Place::Execute {
        // Only a thread can succeed although its call has failed.
        let is_thread = place == Place::BlockingHandler;
        ledger.begin_transacted(is_thread.then(|| identify(&deliveries[0])))
    } else {
        ledger.begin_independent()
    };

    match place {
        Place::Execute => execute(ledger, call, ending, shutdown).await?,
        Place::SpawnedTask => {
            let session = deliveries[0].session().clone();
            spawn(ledger, call, session, ending).await;
            end(ledger, ending, shutdown).await?;
        }
        Place::BlockingHandler => {
            ledger.send_with(&ledger.plain, call, true).await;
            if ending == Ending::Timeout {
                ledger.leftover(call).await;
                return Err(ListenerError::redeliver("too late"));
            }
            end(ledger, ending, shutdown).await?;
        }
        Place::Handler | Place::Batch | Place::RetriedHandler | Place::ParkedHandler => {
            ledger.send(call).await;
            end(ledger, ending, shutdown).await?;
        }
        Place::MiddlewareBefore
        | Place::MiddlewareAfter
        | Place::OnSuccess
        | Place::ErrorHandler => end(ledger, ending, shutdown).await?,
    }

    ledger.end(call, Notes::Arrive);
    ledger.on_handled(&inputs);
    if ledger.case.mode == AckMode::Manual {
        deliveries[0].acknowledge().await?;
    }
    Ok(())
}

async fn end(ledger: &Ledger, ending: Ending, shutdown: &Shutdown) -> Handled {
    match ending {
        Ending::Error => Err(ListenerError::redeliver("on purpose")),
        // Unlike `panic!`, this prints nothing.
        Ending::Panic => std::panic::resume_unwind(Box::new("on purpose")),
        Ending::Timeout => pending().await,
        Ending::Stop if ledger.ask_for_stop() => {
            shutdown.requested().await;
            Err(ShuttingDown.into())
        }
        Ending::Success | Ending::Stop => Ok(()),
    }
}

/// Sends from a task. If the call is about to fail, also leaves a task behind.
async fn spawn(ledger: &Arc<Ledger>, call: Call, session: Session, ending: Ending) {
    let own = Arc::clone(ledger);
    let send = async move { own.send_with(&own.plain, call, true).await };
    tokio::spawn(with_session(session.clone(), send))
        .await
        .unwrap();

    if matches!(ending, Ending::Error | Ending::Panic | Ending::Timeout) {
        tokio::spawn(with_session(session, ledger.leftover(call)));
    }
}

async fn execute(ledger: &Ledger, call: Call, ending: Ending, shutdown: &Shutdown) -> Handled {
    let callback = async |_| {
        ledger.send_with(&ledger.atomic, call, false).await;
        let ended = end(ledger, ending, shutdown).await;
        ended.map_err(|error| TemplateError::callback(anyhow::Error::from(error)))?;
        ledger.end(call, Notes::InDoubt);
        Ok(())
    };
    Ok(ledger.atomic.execute(callback).await?)
}

pub(super) fn needs_middleware(place: Place) -> bool {
    matches!(
        place,
        Place::MiddlewareBefore
            | Place::MiddlewareAfter
            | Place::RetriedHandler
            | Place::ParkedHandler
            | Place::OnSuccess
    )
}

/// The middleware and the error handler of all cases.
pub(super) struct Hooks(pub(super) Ledgers);

#[async_trait]
impl Middleware for Hooks {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let ledger = self.0.of(invocation);
        let place = ledger.case.place;
        let call = if ledger.case.mode == AckMode::Transacted {
            ledger.begin_transacted(None)
        } else {
            ledger.begin_independent()
        };

        if place == Place::OnSuccess {
            let own = Arc::clone(&ledger);
            invocation.on_success(async move { own.send(own.begin_independent()).await });
        } else if place != Place::MiddlewareAfter {
            ledger.send(call).await;
        }

        let mut outcome = next.run(invocation).await;
        let has_failed = matches!(outcome, Outcome::Failed(_));
        if place == Place::MiddlewareAfter {
            ledger.send(call).await;
        } else if place == Place::RetriedHandler && has_failed {
            outcome = next.run(invocation).await;
        } else if place == Place::ParkedHandler && has_failed {
            // Parking only the redelivery covers the message that is settled alone.
            let delivery = identify(invocation.delivery());
            if ledger.case.is_idempotent || delivery.1 > 1 {
                ledger.send(call).await;
                ledger.on_handled(&[delivery.0]);
                outcome = Outcome::DONE;
            }
        }

        if !matches!(outcome, Outcome::Failed(_)) {
            ledger.end(call, Notes::Arrive);
        }
        outcome
    }
}

#[async_trait]
impl ErrorHandler for Hooks {
    async fn on_error(&self, error: &ListenerError, invocation: &Invocation) -> Disposition {
        let ledger = self.0.of(invocation);
        let delivery = identify(invocation.delivery());
        let is_last_attempt = invocation.delivery().is_last_attempt();
        if ledger.case.place != Place::ErrorHandler {
            ledger.on_failed(delivery, is_last_attempt);
            return error.disposition();
        }

        ledger.send(ledger.begin_independent()).await;
        if !is_last_attempt {
            return error.disposition();
        }
        ledger.on_handled(&[delivery.0]);
        Disposition::Discard
    }
}
