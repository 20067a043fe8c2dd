//! The receive loop: takes messages from the prefetch buffer or pulls them from the broker.

use std::convert::Infallible;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Delivery, Session, SessionInner};
use crate::client::buffer::{Buffer, CloseReason};
use crate::id::SubscriptionId;
use crate::internal::ClockInternals;
use crate::provider::{Command, Dispatch};
use crate::time::Timestamp;

/// The receiving half of a consumer. Does not keep the session alive.
#[derive(Clone, Debug)]
pub(super) struct Receiver {
    pub(super) subscription: SubscriptionId,
    pub(super) buffer: Arc<Buffer>,
    /// The credit state of a pull consumer (prefetch 0), or `None` for a prefetching consumer.
    pull: Option<Arc<Mutex<PullState>>>,
}

/// How long a receive call waits for a message to arrive.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wait {
    No,
    Until(Timestamp),
    Forever,
}

impl Wait {
    pub(super) fn up_to(timeout: Duration, now: Timestamp) -> Self {
        if timeout.is_zero() {
            Self::No
        } else {
            Self::Until(now.saturating_add(timeout))
        }
    }
}

/// Decides whether the application wants a message now.
pub(super) type DispatchFilter<'a> = dyn Fn(&Dispatch) -> bool + Sync + 'a;

/// The result of polling the prefetch buffer.
pub(super) struct Next {
    pub(super) delivery: Option<Delivery>,
    /// Whether any expired or revoked messages were discarded.
    has_skipped: bool,
}

impl Receiver {
    pub(super) fn new(subscription: SubscriptionId, buffer: Arc<Buffer>, is_pull: bool) -> Self {
        Self {
            subscription,
            buffer,
            pull: is_pull.then(Arc::default),
        }
    }

    pub(super) fn is_pull(&self) -> bool {
        self.pull.is_some()
    }

    /// Receives a message. If `accepts` refuses the next message, the wait ends and the message
    /// stays in the buffer.
    pub(super) async fn next(
        &self,
        session: &Arc<SessionInner>,
        auto_ack: bool,
        wait: Wait,
        accepts: Option<&DispatchFilter<'_>>,
    ) -> Result<Option<Delivery>, CloseReason> {
        let _pull = self
            .pull
            .as_deref()
            .map(|pull| PullGuard::begin(session, self.subscription, pull));
        let clock = session.connection().clock();
        let is_unstarted = !session.connection().sink().is_started();

        // The timers are rarely needed, so they are boxed and created only when they are polled.
        let warning = async { Box::pin(warn_while_unstarted(Arc::downgrade(session))).await };
        tokio::pin!(warning);

        loop {
            // Create the future before checking the buffer, so that it cannot miss a `wake_all`.
            // The future does not need to be enabled, because `notify_one` leaves a permit. The
            // receiver that uses the permit wakes the next receiver in `Buffer::pop`.
            let changed = self.buffer.changed().notified();
            tokio::pin!(changed);

            if let Some(delivery) = self.try_next(session, auto_ack, accepts)?.delivery {
                return Ok(Some(delivery));
            }
            if accepts.is_some_and(|accepts| self.buffer.next_is_refused_by(accepts)) {
                return Ok(None);
            }

            let deadline = match wait {
                Wait::Forever => None,
                Wait::Until(deadline) if clock.steady() < deadline => Some(deadline),
                Wait::Until(_) | Wait::No => break,
            };
            self.grant(session);
            let timeout = async {
                match deadline {
                    Some(deadline) => Box::pin(clock.sleep_until_steady(deadline)).await,
                    None => std::future::pending().await,
                }
            };

            tokio::select! {
                biased;
                () = changed => {}
                () = timeout => break,
                _ = &mut warning, if is_unstarted => {}
            }
        }

        if !session.connection().sink().is_started() {
            return Ok(None);
        }

        loop {
            self.fetch(session).await?;
            let next = self.try_next(session, auto_ack, accepts)?;
            // If the fetched messages had expired, the broker may have more.
            if next.delivery.is_some() || !next.has_skipped {
                return Ok(next.delivery);
            }
        }
    }

    /// Asks the broker to dispatch any available messages (a *drain*), and waits until they are in
    /// the buffer.
    async fn fetch(&self, session: &SessionInner) -> Result<(), CloseReason> {
        self.grant(session);
        let grants = self.pull.as_deref().map(|pull| pull.lock().grants);
        let drain = Command::Drain {
            subscription: self.subscription,
        };
        if let Err(error) = session.connection().submit(drain).await {
            // The drain fails if the consumer was closed concurrently. Report the close instead.
            return Err(self
                .buffer
                .close_reason()
                .unwrap_or(CloseReason::Failed(error)));
        }

        if let (Some(pull), Some(grants)) = (self.pull.as_deref(), grants) {
            pull.lock().on_drained(grants, self.buffer.len());
        }
        Ok(())
    }

    /// Takes the next buffered delivery, if any, and acknowledges it if `auto_ack` is set.
    #[inline]
    pub(super) fn try_next(
        &self,
        session: &Arc<SessionInner>,
        auto_ack: bool,
        accepts: Option<&DispatchFilter<'_>>,
    ) -> Result<Next, CloseReason> {
        if !session.connection().sink().is_started() {
            return Ok(Next {
                delivery: None,
                has_skipped: false,
            });
        }

        let (dispatch, skipped) =
            session.deliver_next(self.subscription, &self.buffer, auto_ack, accepts)?;
        if let Some(pull) = &self.pull {
            pull.lock()
                .on_taken(skipped + usize::from(dispatch.is_some()));
        }

        let delivery =
            dispatch.map(|dispatch| Delivery::new(Session::from_inner(session), dispatch));
        Ok(Next {
            delivery,
            has_skipped: skipped > 0,
        })
    }

    /// Tops up the broker's credit so that the broker can dispatch one message per pending
    /// `receive` call. Applies only to pull consumers.
    fn grant(&self, session: &SessionInner) {
        if let Some(pull) = self.pull.as_deref()
            && session.connection().sink().is_started()
        {
            pull.lock().grant_missing(session, self.subscription);
        }
    }

    /// Grants the credit of a `receive` call that is about to begin.
    pub(super) fn pull_ahead(&self, session: &SessionInner) {
        if let Some(pull) = self.pull.as_deref() {
            pull.lock().waiting += 1;
            self.grant(session);
            pull.lock().waiting -= 1;
        }
    }

    /// Like [`Self::wait_for_message`], but a pull consumer also asks the broker for a message.
    pub(super) async fn request_message(
        &self,
        session: &Arc<SessionInner>,
    ) -> Result<(), CloseReason> {
        let _pull = self
            .pull
            .as_deref()
            .map(|pull| PullGuard::begin(session, self.subscription, pull));
        self.wait_for_message(&Arc::downgrade(session)).await
    }

    /// Waits for a message without keeping the session alive. Fails if the consumer closes or
    /// fails.
    pub(super) async fn wait_for_message(
        &self,
        session: &Weak<SessionInner>,
    ) -> Result<(), CloseReason> {
        let warning = warn_while_unstarted(session.clone());
        tokio::pin!(warning);

        loop {
            let changed = self.buffer.changed().notified();
            tokio::pin!(changed);
            changed.as_mut().enable();

            let Some(is_started) = session
                .upgrade()
                .map(|session| session.connection().sink().is_started())
            else {
                return Err(CloseReason::Closed);
            };
            match self.buffer.close_reason() {
                Some(reason) => return Err(reason),
                None if is_started && self.buffer.len() > 0 && !self.buffer.is_suspended() => {
                    return Ok(());
                }
                None => {
                    if let Some(session) = session.upgrade() {
                        session.before_wait(self.subscription);
                        self.grant(&session);
                    }
                }
            }

            tokio::select! {
                () = changed => {}
                _ = &mut warning => {}
            }
        }
    }
}

/// Logs a warning if the connection has still not been started after
/// `jms.warnAboutUnstartedConnectionTimeout`.
///
/// The future never completes, so that it can run alongside a receive in `select!`.
async fn warn_while_unstarted(session: Weak<SessionInner>) -> Infallible {
    let unstarted = |session: &Arc<SessionInner>| !session.connection().sink().is_started();
    let delay = session
        .upgrade()
        .filter(unstarted)
        .map(|session| session.connection().factory().unstarted_warning());
    if let Some(delay) = delay {
        tokio::time::sleep(delay).await;
        if let Some(session) = session.upgrade().filter(unstarted) {
            session.connection().warn_unstarted(delay);
        }
    }
    std::future::pending().await
}

/// Tracks the delivery credit that a pull consumer has granted to the broker.
#[derive(Debug, Default)]
struct PullState {
    /// Number of pending receive calls.
    waiting: usize,
    /// Estimate of the broker's remaining credit: credit granted minus messages consumed.
    ///
    /// It must never be an overestimate, because the client would then grant no new credit and
    /// `receive` could wait forever.
    granted: usize,
    /// Whether `granted` may be lower than the broker's actual credit.
    ///
    /// This can happen if the client grants credit while a drain is in progress: a message
    /// dispatched before that grant may be wrongly deducted from it.
    is_uncertain: bool,
    /// Number of `GrantCredit` commands submitted so far.
    grants: u64,
}

impl PullState {
    fn grant_missing(&mut self, session: &SessionInner, subscription: SubscriptionId) {
        let missing = self.waiting.saturating_sub(self.granted);
        if let Ok(credit @ 1..) = u32::try_from(missing) {
            self.granted += missing;
            self.grants += 1;
            drop(session.connection().submit(Command::GrantCredit {
                subscription,
                credit,
            }));
        }
    }

    fn on_taken(&mut self, messages: usize) {
        self.granted = self.granted.saturating_sub(messages);
    }

    /// Resets the credit estimate to `buffered`, the number of buffered messages, after a drain
    /// completes.
    ///
    /// `grants` is the value that `self.grants` had when the drain was requested. If the two
    /// differ, credit was granted during the drain and the estimate is uncertain.
    fn on_drained(&mut self, grants: u64, buffered: usize) {
        self.granted = buffered;
        self.is_uncertain = self.grants != grants;
    }
}

/// RAII guard for a pending `receive` on a pull consumer.
///
/// Dropping the guard revokes the credit granted for that call. If the broker has already
/// dispatched a message, the message is buffered for the next `receive`.
struct PullGuard<'a> {
    session: &'a SessionInner,
    subscription: SubscriptionId,
    state: &'a Mutex<PullState>,
}

impl<'a> PullGuard<'a> {
    fn begin(
        session: &'a SessionInner,
        subscription: SubscriptionId,
        state: &'a Mutex<PullState>,
    ) -> Self {
        state.lock().waiting += 1;
        Self {
            session,
            subscription,
            state,
        }
    }
}

impl Drop for PullGuard<'_> {
    fn drop(&mut self) {
        let mut pull = self.state.lock();
        pull.waiting -= 1;
        if pull.granted > pull.waiting || (pull.waiting == 0 && pull.is_uncertain) {
            // The drain also revokes the credit of other pending receives, which is granted again
            // below.
            drop(self.session.connection().submit(Command::Drain {
                subscription: self.subscription,
            }));
            pull.granted = 0;
            pull.is_uncertain = true;
        }
        pull.grant_missing(self.session, self.subscription);
    }
}
