//! The state of an `amq.js` client between its requests: its listeners, and the messages of its
//! latest poll.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use corriere_broker_net::driver::Meter;
use corriere_core::provider::Dispatch;
use corriere_core::{Clock, Destination, Selector, Timestamp};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::format;
use crate::body;
use crate::caller::Caller;
use crate::consumer::Consumer;
use crate::error::{Error, Result};
use crate::registry::{EXPIRY_INTERVAL, Permit, Registry, User, random_id};

/// How long a session may have no requests before it is closed, which requeues its unacknowledged
/// messages.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The most messages in one response, as in ActiveMQ. A session has no more listeners, so each gets
/// a turn.
const MAX_MESSAGES: usize = 100;
/// The size from which a response takes no further message.
const FULL_RESPONSE_BYTES: usize = 256 * 1024;

/// The user, the session id and the `clientId` parameter.
pub(super) type SessionKey = (User, String, String);

/// The sessions of an HTTP listener, each with the time of its last use.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<HashMap<SessionKey, (Arc<Session>, Timestamp)>>);

impl Sessions {
    /// Creates an empty set, and a task that removes expired sessions until the set is dropped.
    pub(super) fn start(clock: Clock) -> Arc<Self> {
        let sessions = Arc::new(Self::default());
        let weak = Arc::downgrade(&sessions);
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(EXPIRY_INTERVAL).await;
                let Some(sessions) = weak.upgrade() else {
                    break;
                };
                sessions.remove_expired(clock.steady());
            }
        });
        sessions
    }

    /// Returns a session, which is created if necessary.
    pub(super) fn open(&self, key: SessionKey, registry: &Registry) -> Result<Arc<Session>> {
        let (mut sessions, now) = (self.0.lock(), registry.clock.steady());
        if let Some((session, last_used)) = sessions.get_mut(&key) {
            *last_used = now;
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(Session {
            receipt_cookie: format!("amq-{}", random_id()),
            redirected_wait: Mutex::default(),
            listeners: Mutex::default(),
            latest_poll: watch::Sender::new(0),
            batch: tokio::sync::Mutex::default(),
            _permit: registry.reserve(key.0.user())?,
        });
        sessions.insert(key, (Arc::clone(&session), now));
        Ok(session)
    }

    pub(super) fn unlisten(&self, key: &SessionKey, destination: &Destination) {
        if let Some((session, _)) = self.0.lock().get(key) {
            session.remove_listener(destination);
        }
    }

    fn remove_expired(&self, now: Timestamp) {
        self.0.lock().retain(|_, (session, last_used)| {
            if Arc::strong_count(session) > 1 {
                *last_used = now;
                return true;
            }
            let listeners = session.listeners.lock();
            let has_messages = session
                .batch
                .try_lock()
                .is_ok_and(|batch| !batch.deliveries.is_empty());
            now.since(*last_used) < IDLE_TIMEOUT
                && (has_messages || !listeners.is_empty())
                && !listeners
                    .iter()
                    .any(|listener| listener.consumer.is_revoked())
        });
    }
}

#[derive(Debug)]
pub(super) struct Session {
    /// The name of the cookie that returns the receipt. A browser's tabs share their cookies.
    pub(super) receipt_cookie: String,
    /// The `timeout` of the latest redirected poll, which its new URL lacks.
    pub(super) redirected_wait: Mutex<Duration>,
    listeners: Mutex<VecDeque<Listener>>,
    /// The number of the latest poll. The channel also wakes that poll when the listeners change.
    latest_poll: watch::Sender<u64>,
    /// Locked by the running poll.
    batch: tokio::sync::Mutex<Batch>,
    _permit: Permit,
}

#[derive(Clone, Debug)]
struct Listener {
    id: Arc<str>,
    destination: Destination,
    consumer: Arc<Consumer>,
    _permit: Arc<Permit>,
}

/// The unacknowledged messages of the latest poll.
#[derive(Debug, Default)]
struct Batch {
    receipt: String,
    deliveries: Vec<(Listener, u64)>,
}

impl Session {
    pub(super) fn listener_count(&self) -> usize {
        self.listeners.lock().len()
    }

    /// Adds a listener. As in ActiveMQ, it replaces the session's listener for the same
    /// destination.
    pub(super) async fn listen(
        &self,
        caller: &Caller,
        id: &str,
        destination: Destination,
        selector: Option<Selector>,
    ) -> Result {
        let exists = rename(
            &mut self.listeners.lock(),
            id,
            &destination,
            selector.as_ref(),
        );
        if exists {
            return Ok(());
        }

        let _permit = Arc::new(caller.context.registry.reserve(caller.user.user())?);
        let consumer = Box::pin(caller.subscribe(destination.clone(), selector)).await?;
        let mut listeners = self.listeners.lock();
        // A concurrent request may have added the listener in the meantime.
        if rename(&mut listeners, id, &destination, consumer.selector.as_ref()) {
            return Ok(());
        }

        listeners.retain(|it| it.destination != destination);
        if listeners.len() == MAX_MESSAGES {
            let reason = format!("the session has reached the limit of {MAX_MESSAGES} listeners");
            return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, reason));
        }

        listeners.push_back(Listener {
            id: id.into(),
            destination,
            consumer,
            _permit,
        });
        self.latest_poll.send_modify(|_| {});
        Ok(())
    }

    fn remove_listener(&self, destination: &Destination) {
        self.listeners
            .lock()
            .retain(|it| it.destination != *destination);
        self.latest_poll.send_modify(|_| {});
    }

    /// Settles the previous poll's messages according to `receipts`, and waits up to `wait` for
    /// more. Returns their `response` elements and their receipt. If this call fails or is
    /// cancelled, the next poll releases them.
    pub(super) async fn poll(
        &self,
        receipts: &[&str],
        wait: Duration,
        meter: &mut Meter,
    ) -> Result<(String, String)> {
        let (deadline, mut number) = (Instant::now() + wait, 0);
        self.latest_poll.send_modify(|latest| {
            *latest += 1;
            number = *latest;
        });
        let mut batch = self.batch.lock().await;
        // A proxy that compresses a response may append to its tag.
        let has_arrived = receipts
            .iter()
            .any(|receipt| receipt.starts_with(&batch.receipt));
        let previous = std::mem::replace(
            &mut *batch,
            Batch {
                receipt: random_id(),
                deliveries: Vec::new(),
            },
        );
        settle(previous, has_arrived).await?;

        let mut next = self.wait_for_message(number, deadline).await?;
        // Asking every listener also revokes the credit of those that were still waiting.
        let mut turns = self.listeners.lock().clone();
        let mut elements = String::new();
        loop {
            if let Some((listener, dispatch)) = next.take() {
                batch.deliveries.push((listener.clone(), dispatch.number));
                body::make_room(meter, elements.len() + dispatch.message.size()).await;
                elements += &format::element(
                    &self.id_of(&listener),
                    &listener.destination,
                    dispatch.message.body(),
                );
                // A message that the client cannot handle must not use up the attempts of the
                // others.
                let is_redelivery = dispatch.delivery_count > 1;
                if is_redelivery
                    || batch.deliveries.len() == MAX_MESSAGES
                    || elements.len() >= FULL_RESPONSE_BYTES
                {
                    break;
                }
            }
            let Some(listener) = turns.pop_front() else {
                break;
            };
            next = self.receive(&listener, Duration::ZERO).await?;
            if next.is_some() {
                turns.push_back(listener);
            }
        }
        // One message can fill a response, so the listeners take turns at going first.
        let mut listeners = self.listeners.lock();
        if !listeners.is_empty() {
            listeners.rotate_left(1);
        }
        Ok((elements, batch.receipt.clone()))
    }

    /// Returns the current id of a listener, which may have been renamed while the poll was
    /// waiting.
    fn id_of(&self, listener: &Listener) -> Arc<str> {
        let listeners = self.listeners.lock();
        let current = listeners
            .iter()
            .find(|it| it.destination == listener.destination);
        Arc::clone(&current.unwrap_or(listener).id)
    }

    /// Waits for the first message of any listener, including those that are added meanwhile.
    async fn wait_for_message(
        &self,
        poll: u64,
        deadline: Instant,
    ) -> Result<Option<(Listener, Dispatch)>> {
        let mut latest_poll = self.latest_poll.subscribe();
        loop {
            let latest = *latest_poll.borrow_and_update();
            if latest != poll {
                let reason =
                    "a later poll has replaced this one; give each page its own `clientId`";
                return Err(Error::new(StatusCode::CONFLICT, reason));
            }
            let listeners = self.listeners.lock().clone();
            let mut receives = FuturesUnordered::new();
            for listener in &listeners {
                receives.push(
                    self.receive(listener, deadline.saturating_duration_since(Instant::now())),
                );
            }
            tokio::select! {
                Some(received) = receives.next() => return received,
                () = sleep_until(deadline) => return Ok(None),
                _ = latest_poll.changed() => {}
            }
        }
    }

    /// Receives a message for `listener`, and removes the listener if its consumer has ended. This
    /// method is cancel safe.
    async fn receive(
        &self,
        listener: &Listener,
        wait: Duration,
    ) -> Result<Option<(Listener, Dispatch)>> {
        let received = listener.consumer.receive(wait).await;
        if received.is_err() {
            self.listeners
                .lock()
                .retain(|it| !Arc::ptr_eq(&it.consumer, &listener.consumer));
        }
        Ok(received?.map(|dispatch| (listener.clone(), dispatch)))
    }
}

/// Gives `id` to the listener with this destination and selector, so that a reloaded page keeps the
/// messages that wait in its subscription. Returns whether there is such a listener.
fn rename(
    listeners: &mut VecDeque<Listener>,
    id: &str,
    destination: &Destination,
    selector: Option<&Selector>,
) -> bool {
    for listener in listeners {
        if listener.destination == *destination && listener.consumer.selector.as_ref() == selector {
            listener.id = id.into();
            return true;
        }
    }
    false
}

async fn settle(batch: Batch, has_arrived: bool) -> Result {
    let mut receipts = Vec::new();
    for (Listener { consumer, .. }, number) in &batch.deliveries {
        receipts.push(if has_arrived {
            consumer.acknowledge(*number)
        } else {
            consumer.release(
                *number,
                "the Ajax client did not confirm the response; a slow one without a cache must pass `receipt`",
            )
        });
    }
    for receipt in receipts {
        receipt.await?;
    }
    Ok(())
}
