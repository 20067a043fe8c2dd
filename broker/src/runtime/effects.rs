//! Executes the state machine's effects by calling the store and the delivery sinks, and catches
//! any panics in those calls.

use corriere_broker_store::Completion;
use corriere_core::panic::catch_panic_sync;
use corriere_core::provider::{Event, ProviderError};
use corriere_core::text::Escaped;

use super::BrokerRuntime;
use super::recorder::Updates;
use super::work::Work;
use crate::machine::{Discard, FlowWarning, Input, QuarantinedMessage};

impl BrokerRuntime {
    /// Executes an effect and catches panics. If the store panics, the broker stops. If a delivery
    /// sink panics, the sink's connection is closed.
    pub(super) fn execute_catching_panic(&self, work: Work) {
        let calls_store = matches!(work, Work::Store(..) | Work::Load(_) | Work::Scan(..));
        let connection = if let Work::Deliver(connection, ..) = &work {
            Some(*connection)
        } else {
            None
        };
        let Err(panic) = catch_panic_sync(|| self.execute(work)) else {
            return;
        };
        if calls_store {
            return self.on_store_panic(&panic);
        }

        tracing::error!(broker = self.name, panic, "delivery sink panicked");
        if let Some(connection) = connection {
            self.lock().queue_event(
                connection,
                Event::ConnectionLost {
                    error: ProviderError::ConnectionLost,
                },
            );
            self.disconnect(connection);
        }
    }

    /// Passes records to the store. Blocks until the store has written them.
    pub(super) fn record_catching_panic(&self, Updates { attempts, marks }: &Updates) {
        let result = catch_panic_sync(|| {
            if let Some(record) = &self.opened.attempts {
                attempts
                    .iter()
                    .for_each(|update| record(update.slot, update.attempt));
            }
            if let Some(record) = &self.opened.dispatches
                && !marks.is_empty()
            {
                record(marks);
            }
        });
        if let Err(panic) = result {
            self.on_store_panic(&panic);
        }
    }

    fn on_store_panic(&self, panic: &str) {
        tracing::error!(
            broker = self.name,
            panic,
            "message store panicked; stopping the broker"
        );
        self.fail(&mut self.lock(), format!("message store panicked: {panic}"));
    }

    fn execute(&self, work: Work) {
        match work {
            Work::Store(id, batch) => {
                let weak_self = self.weak_self.clone();
                let completion = move |outcome, hint| {
                    if let Some(runtime) = weak_self.upgrade() {
                        runtime.on_batch_completed(id, outcome, hint);
                    }
                };
                self.store.write(batch, Completion::with_hint(completion));
            }
            Work::Load(ids) => {
                let weak_self = self.weak_self.clone();
                let completion =
                    move |messages| Self::post_to(&weak_self, Input::Loaded { messages });
                self.load(ids, Box::new(completion));
            }
            Work::Spill(messages) => {
                let (Some(spill), weak_self) = (&self.spill, self.weak_self.clone()) else {
                    return;
                };
                spill.write(messages, move |written, error| {
                    Self::post_to(&weak_self, Input::Spilled { written, error });
                });
            }
            Work::RemoveSpilled(ids) => {
                if let Some(spill) = &self.spill {
                    spill.remove(ids);
                }
            }
            Work::FlowWarning(FlowWarning {
                destination,
                consumer,
                text,
            }) => {
                tracing::warn!(broker = self.name, %destination, consumer, "{}", Escaped(text));
            }
            Work::Discards(discards) => {
                for Discard {
                    reason,
                    destination,
                    subscription,
                    count,
                } in discards
                {
                    match subscription {
                        Some(name) => reason.record(format_args!("{destination}, {name}"), count),
                        None => reason.record(destination, count),
                    }
                }
            }
            Work::LogDeadLetter(message) => tracing::warn!(
                broker = self.name,
                message_id = message.headers().jms_message_id(),
                queue = message
                    .headers()
                    .destination
                    .as_ref()
                    .map(corriere_core::Destination::name),
                "moving failed message to its dead-letter queue"
            ),
            Work::Scan(page, range) => {
                let weak_self = self.weak_self.clone();
                let completion =
                    move |result| Self::post_to(&weak_self, Input::Scanned { page, result });
                self.store.scan(range, Box::new(completion));
            }
            Work::QuarantinePage(queue, error) => tracing::error!(
                broker = self.name,
                %queue,
                %error,
                "cannot read part of the queue from the store; the affected messages will not be delivered \
                 until the broker restarts"
            ),
            Work::Quarantine(QuarantinedMessage {
                queue,
                stored,
                error,
            }) => tracing::error!(
                broker = self.name,
                %queue,
                stored = stored.0,
                %error,
                "cannot read a message from the store; it will not be delivered until the broker restarts"
            ),
            Work::Deliver(_, sink, batch) => sink.deliver(batch),
            Work::Notify(sink, event) => sink.notify(event),
            Work::Fail(error) => drop(self.failure.send_replace(Some(error))),
            Work::Confirm(confirmer, outcome) => confirmer.confirm(outcome),
            // The send only fails if the caller dropped the future.
            Work::AdminReply(reply, outcome) => drop(reply.send(outcome)),
            Work::Warn(error) => {
                tracing::warn!(broker = self.name, error = %Escaped(error), "request rejected (logged once per minute)");
            }
            Work::Release(sink) => drop(sink),
            Work::Drop(confirmers) => drop(confirmers),
        }
    }
}
