//! A consumer that pulls one message per request and never prefetches.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_broker_net::{Client, Inbound, Upstream, inbound_channel, shutdown_requested};
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::{
    Ack, AckKind, Cause, Command, ConnectOptions, Credit, Cursor, Dispatch, Event, Provider,
    ProviderError, Receipt, Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{Destination, RedeliveryOverrides, Selector, SubscriptionId};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, timeout_at};

use crate::error::Result;

const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

/// A subscription with its own provider connection. Dropping it requeues its unacknowledged
/// messages.
#[derive(Debug)]
pub(crate) struct Consumer {
    upstream: Upstream,
    client: Client,
    pub(crate) selector: Option<Selector>,
    /// The channel of deliveries from the broker. The lock serializes concurrent receive requests.
    inbound: tokio::sync::Mutex<UnboundedReceiver<Inbound>>,
    /// The dispatched messages that no request has taken yet. The lock keeps `release` from
    /// recalling a message while `accept_next` is taking it.
    buffer: Mutex<Buffer>,
    is_revoked: AtomicBool,
}

#[derive(Debug, Default)]
struct Buffer {
    deliveries: VecDeque<Dispatch>,
    /// The generation counter that detects stale dispatches. See [`Dispatch::epoch`].
    epoch: u32,
}

/// The deliveries of an unfinished request. They return to the broker if it fails or is cancelled.
pub(crate) struct Taken(pub(crate) Vec<(Arc<Consumer>, u64)>);

impl Drop for Taken {
    fn drop(&mut self) {
        for (consumer, number) in &self.0 {
            drop(consumer.release(*number, "the HTTP request did not complete"));
        }
    }
}

impl Consumer {
    pub(crate) async fn open(
        client: Client,
        provider: &dyn Provider,
        credentials: ConnectOptions,
        destination: Destination,
        selector: Option<Selector>,
    ) -> Result<Self> {
        let (sink, inbound) = inbound_channel();
        let upstream = Upstream::open(&client, provider, credentials, sink).await?;
        let subscribe = Subscribe {
            subscription: SUBSCRIPTION,
            session: Upstream::SESSION,
            credit: Credit::Explicit,
            is_default_credit: false,
            selector: selector.clone(),
            is_exclusive: destination.consumer_exclusive(),
            priority: destination.consumer_priority(),
            no_local: false,
            kind: SubscriptionKind::Unnamed,
            is_retroactive: destination.consumer_retroactive(),
            // A released message must be available to any later request.
            redelivery: Some(RedeliveryOverrides::default().with_non_blocking(true)),
            destination,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        };
        upstream
            .submit(Command::OpenSubscription(Box::new(subscribe)))
            .await?;
        Ok(Self {
            upstream,
            client,
            selector,
            inbound: inbound.into(),
            buffer: Mutex::default(),
            is_revoked: false.into(),
        })
    }

    /// Returns whether the user has been modified or removed since the consumer was authorized.
    pub(crate) fn is_revoked(&self) -> bool {
        let eviction = self.client.eviction();
        let is_evicted = eviction.notified().now_or_never().is_some();
        if is_evicted {
            // A receive request may be about to wait for the signal.
            eviction.notify_one();
        }
        self.is_revoked.fetch_or(is_evicted, Ordering::Relaxed) || is_evicted
    }

    /// Waits up to `wait` for a message. This method is cancel safe: a message that is dispatched
    /// for a cancelled call is returned by the next call.
    pub(crate) async fn receive(&self, wait: Duration) -> Result<Option<Dispatch>> {
        let deadline = Instant::now() + wait;
        let Ok(mut inbound) = timeout_at(deadline, self.inbound.lock()).await else {
            return Ok(None);
        };
        let mut received = self.drain(&mut inbound).await?;
        if received.is_none() {
            self.upstream.submit_oneway(Command::GrantCredit {
                subscription: SUBSCRIPTION,
                credit: 1,
            });
        }

        let (mut stopping, eviction) = (self.client.stopping(), self.client.eviction());
        while received.is_none() {
            tokio::select! {
                biased;
                () = eviction.notified() => self.is_revoked.store(true, Ordering::Relaxed),
                () = shutdown_requested(&mut stopping) => break,
                next = timeout_at(deadline, inbound.recv()) => match next {
                    Ok(Some(item)) => self.store(item)?,
                    _ => return self.drain(&mut inbound).await,
                },
            }
            self.check_access()?;
            received = self.accept_next();
        }
        Ok(received)
    }

    /// Revokes unused credit, and returns the message that was dispatched in the meantime, if any.
    async fn drain(&self, inbound: &mut UnboundedReceiver<Inbound>) -> Result<Option<Dispatch>> {
        self.check_access()?;
        let drained = self
            .upstream
            .submit(Command::Drain {
                subscription: SUBSCRIPTION,
            })
            .await;
        // If the broker has ended the subscription, the event gives the reason.
        while let Ok(item) = inbound.try_recv() {
            self.store(item)?;
        }
        drained?;
        Ok(self.accept_next())
    }

    fn check_access(&self) -> Result {
        if self.is_revoked() {
            return Err(ProviderError::Security {
                reason: "the user was modified or removed".to_owned(),
            }
            .into());
        }
        Ok(())
    }

    fn store(&self, item: Inbound) -> Result {
        match item {
            Inbound::Dispatch(batch) => self.buffer.lock().deliveries.extend(batch),
            Inbound::Event(
                Event::ConnectionLost { error } | Event::SubscriptionEnded { error, .. },
            ) => {
                return Err(error.into());
            }
            Inbound::Event(_) => {}
        }
        Ok(())
    }

    /// Takes the next buffered delivery and tells the broker that it was delivered. Discards
    /// buffered deliveries that the broker has since requeued.
    fn accept_next(&self) -> Option<Dispatch> {
        let Buffer { deliveries, epoch } = &mut *self.buffer.lock();
        deliveries.retain(|dispatch| dispatch.epoch == *epoch);
        let dispatch = deliveries.pop_front()?;
        self.upstream.submit_oneway(Command::MarkDelivered {
            subscription: SUBSCRIPTION,
            number: dispatch.number,
        });
        Some(dispatch)
    }

    pub(crate) fn acknowledge(&self, number: u64) -> Receipt {
        self.settle(number, AckKind::Individual)
    }

    /// Returns a message to the broker, which counts a failed attempt and applies the redelivery
    /// policy.
    pub(crate) fn release(&self, number: u64, reason: &str) -> Receipt {
        let mut buffer = self.buffer.lock();
        buffer.epoch = buffer.epoch.wrapping_add(1);
        self.settle(
            number,
            AckKind::Redelivered {
                delay: None,
                cause: Cause::failure(reason),
            },
        )
    }

    fn settle(&self, number: u64, kind: AckKind) -> Receipt {
        let ack = Ack {
            subscription: SUBSCRIPTION,
            first: number,
            last: number,
            kind,
            transaction: None,
        };
        self.upstream.submit(Command::Acknowledge(ack))
    }
}
