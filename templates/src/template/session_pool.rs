//! Manages a template's shared connection and its pool of sessions.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corriere_core::internal::{
    ConnectionFactoryInternals, JmsErrorInternals, SessionCallInternals, SessionCaptureInternals,
};
use corriere_core::provider::ProviderError;
use corriere_core::{
    AcknowledgeMode, Connection, ConnectionFactory, Destination, JmsError, SendOptions, Session,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use super::error::TemplateError;
use super::{Propagation, execution};
use crate::handler_call::{Inputs, SendsGuard};

/// The maximum number of sends that may await the broker's confirmation. The limit applies
/// separately to each batch and to a template's asynchronous sends as a whole.
pub(super) const MAX_UNCONFIRMED_SENDS: usize = 1_000;
/// How long a send may wait for a session before it logs a warning.
const LONG_WAIT: Duration = Duration::from_secs(5);
/// The minimum time between two warnings from the same pool about a long wait for a session.
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// The minimum timeout that a send keeps after it has waited for a session. It is above zero,
/// because a broker may interpret zero as no timeout.
const MIN_REMAINING_TIMEOUT: Duration = Duration::from_millis(1);

/// A pool of sessions that share one connection. The connection is opened lazily and reopened after
/// a failure.
///
/// Each template call borrows its own session, so calls can run concurrently. A session is
/// discarded after any error, so that uncommitted sends cannot leak into the next call.
pub(super) struct SessionPool {
    factory: ConnectionFactory,
    mode: AcknowledgeMode,
    limit: usize,
    send_permits: Semaphore,
    async_permits: Arc<Semaphore>,
    /// The session that all asynchronous sends share. A single session is used because brokers
    /// preserve message order only within a session.
    async_session: tokio::sync::Mutex<Option<Session>>,
    /// Serialises connection attempts. Holds the end time and the error of the last failed attempt.
    connect_lock: tokio::sync::Mutex<Option<(Instant, JmsError)>>,
    state: Mutex<State>,
    logged_other_factory: AtomicBool,
    warned_no_transaction: AtomicBool,
}

/// A connection tagged with a generation number, so that the pool can recognize stale sessions
/// after a reconnect.
#[derive(Clone)]
struct PoolConnection {
    generation: u64,
    connection: Connection,
}

#[derive(Default)]
struct State {
    last_generation: u64,
    current: Option<PoolConnection>,
    /// Idle sessions of the current connection.
    idle: IdleSessions,
    /// The time of the latest warning about a long wait for a session.
    warned_at: Option<Instant>,
}

/// Idle sessions by their mode. A transacted template has both kinds.
#[derive(Default)]
struct IdleSessions {
    auto: Vec<Session>,
    transacted: Vec<Session>,
}

impl IdleSessions {
    fn of(&mut self, mode: AcknowledgeMode) -> &mut Vec<Session> {
        if mode == AcknowledgeMode::Transacted {
            &mut self.transacted
        } else {
            &mut self.auto
        }
    }
}

/// The kind of operation for which a session is borrowed from the pool.
#[derive(Debug)]
pub(super) enum Purpose<'a> {
    /// A single send. Outside message handlers, the pool size limits the number of concurrent
    /// sends. The pool subtracts the wait for a session from the timeout in the options.
    Send(&'a Destination, &'a mut SendOptions),
    /// A receive. It is exempt from the pool size limit, because it may wait indefinitely.
    Receive,
    /// A user callback. It is exempt from the pool size limit, because it may make nested template
    /// calls.
    Callback,
}

/// A session borrowed for one template call.
///
/// Dropping this value without calling [`BorrowedSession::settle`] closes a pooled session, which
/// rolls back any uncommitted work. The session of a joined transaction stays open.
pub(super) struct BorrowedSession<'a> {
    session: Session,
    slot: Option<PoolSlot<'a>>,
    /// Watches the sends of a transaction that this value commits itself.
    sends: Option<SendsGuard>,
}

/// Determines when the sends and receives of a template call take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settlement {
    /// Sends and receives take effect with the transaction of the enclosing handler or `execute`.
    Joined,
    /// Sends and receives take effect when the template call commits its own transaction.
    Transacted,
    /// Sends and receives take effect immediately, without a transaction.
    Auto,
}

struct PoolSlot<'a> {
    pool: &'a SessionPool,
    mode: AcknowledgeMode,
    generation: u64,
    lent_out: bool,
    _permit: Option<SemaphorePermit<'a>>,
}

impl SessionPool {
    pub(super) fn new(factory: ConnectionFactory, transacted: bool, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            factory,
            mode: if transacted {
                AcknowledgeMode::Transacted
            } else {
                AcknowledgeMode::Auto
            },
            limit,
            send_permits: Semaphore::new(limit.min(Semaphore::MAX_PERMITS)),
            async_permits: Arc::new(Semaphore::new(MAX_UNCONFIRMED_SENDS)),
            async_session: tokio::sync::Mutex::new(None),
            connect_lock: tokio::sync::Mutex::new(None),
            state: Mutex::new(State::default()),
            logged_other_factory: AtomicBool::new(false),
            warned_no_transaction: AtomicBool::new(false),
        })
    }

    pub(super) fn factory(&self) -> &ConnectionFactory {
        &self.factory
    }

    /// Borrows the session of the enclosing handler or `execute` if the template can join it, or
    /// else a pooled session.
    pub(super) async fn borrow_session(
        &self,
        purpose: Purpose<'_>,
        propagation: Propagation,
    ) -> Result<BorrowedSession<'_>, TemplateError> {
        self.warn_if_outside_transaction(propagation);

        let current = Session::current();
        // A handler is exempt from the pool size limit, because it must not wait for sessions that
        // are held by blocked producers.
        let needs_permit = matches!(purpose, Purpose::Send(..)) && current.is_none();

        if let Some(session) = self.session_to_borrow(current, &purpose, propagation) {
            if matches!(purpose, Purpose::Receive) && !session.is_transacted() {
                let reason = "`execute` has joined an `Inbox`, which cannot roll back a receive; \
                              set `ack = \"transacted\"` on the listener";
                return Err(JmsError::illegal_state("receive", reason.to_owned()).into());
            }
            return Ok(BorrowedSession {
                session,
                slot: None,
                sends: None,
            });
        }

        // A receive of its own needs no transaction. A caller who gave up during the commit would
        // lose the message.
        let mode = match purpose {
            Purpose::Receive => AcknowledgeMode::Auto,
            Purpose::Send(..) | Purpose::Callback => self.mode,
        };
        match self.try_borrow_idle(mode, needs_permit) {
            Some(borrowed) => Ok(borrowed),
            // Boxing the slow path keeps the future of every send small.
            None => Box::pin(self.borrow_pooled(purpose, mode, needs_permit)).await,
        }
    }

    /// Returns the `current` session or that of an enclosing `execute`, if the call must use it.
    #[inline]
    fn session_to_borrow(
        &self,
        current: Option<Session>,
        purpose: &Purpose<'_>,
        propagation: Propagation,
    ) -> Option<Session> {
        if let Some(session) = &current
            && self.can_join(session, purpose, propagation)
        {
            return current;
        }
        if let Some(session) = execution::session_for(&self.factory, propagation) {
            return Some(session);
        }

        let is_send = matches!(purpose, Purpose::Send(..));
        current.filter(|session| is_send && self.can_send_on(session))
    }

    pub(super) fn is_transacted(&self) -> bool {
        self.mode == AcknowledgeMode::Transacted
    }

    /// Borrows an idle session from the pool. Returns `None` if none is available at once.
    fn try_borrow_idle(
        &self,
        mode: AcknowledgeMode,
        needs_permit: bool,
    ) -> Option<BorrowedSession<'_>> {
        let permit = if needs_permit {
            Some(self.send_permits.try_acquire().ok()?)
        } else {
            None
        };
        let mut state = self.state.lock();
        let generation = state
            .current
            .as_ref()
            .filter(|current| current.connection.is_open())?
            .generation;
        let session = state.idle.of(mode).pop()?;
        let slot = PoolSlot {
            pool: self,
            mode,
            generation,
            lent_out: false,
            _permit: permit,
        };
        Some(BorrowedSession::pooled(session, slot))
    }

    pub(super) async fn close(&self) -> Result<(), JmsError> {
        // Closing the connection would fail the pending asynchronous sends. Each of these sends
        // holds a semaphore permit, so acquiring all permits waits until they have completed.
        let all_permits = u32::try_from(MAX_UNCONFIRMED_SENDS).unwrap_or(u32::MAX);
        let _permits = self.async_permits.acquire_many(all_permits).await;

        let (current, _idle) = {
            let mut state = self.state.lock();
            (state.current.take(), std::mem::take(&mut state.idle))
        };
        let Some(current) = current else {
            return Ok(());
        };
        current.connection.close().await
    }

    /// Opens a non-transacted session on the pool's connection. The session does not return to the
    /// pool.
    pub(super) async fn dedicated_session(&self) -> Result<Session, JmsError> {
        let (current, idle) = self.checkout(self.mode).await?;
        if let Some(idle) = idle {
            self.recycle(idle, self.mode, current.generation);
        }
        let session = current
            .connection
            .create_session(AcknowledgeMode::Auto)
            .await;
        session.inspect_err(|error| self.discard_if_lost(current.generation, error))
    }

    /// Returns the shared session for asynchronous sends, and a permit that limits the number of
    /// sends in flight. The caller must hold the permit until the broker confirms the send.
    pub(super) async fn async_session(
        &self,
        propagation: Propagation,
    ) -> Result<(Session, Option<OwnedSemaphorePermit>), JmsError> {
        self.warn_if_outside_transaction(propagation);
        let permit = Arc::clone(&self.async_permits).acquire_owned().await.ok();

        let mut current = self.async_session.lock().await;
        let session = match current.take().filter(Session::is_open) {
            Some(session) => session,
            None => self.dedicated_session().await?,
        };
        Ok((current.insert(session).clone(), permit))
    }

    fn warn_if_outside_transaction(&self, propagation: Propagation) {
        if propagation == Propagation::JoinOrWarn
            && !Session::current().is_some_and(|session| session.is_transacted())
            && !self.warned_no_transaction.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                template = self.factory.url(),
                "a transacted listener is using its template outside its transaction, \
                 possibly in a spawned task; wrap the task in `CallContext::current().scope(…)`, \
                 or use `template.detached()` if this is intended"
            );
        }
    }

    /// Waits until the pool size allows another send. The wait counts towards the send's timeout.
    async fn acquire_permit(
        &self,
        destination: &Destination,
        options: &mut SendOptions,
    ) -> Result<SemaphorePermit<'_>, JmsError> {
        if let Ok(permit) = self.send_permits.try_acquire() {
            return Ok(permit);
        }
        let Some(timeout) = options.timeout.or(self.factory.send_timeout()) else {
            return Ok(self.wait_for_permit(destination).await);
        };

        let start = tokio::time::Instant::now();
        let Ok(permit) = tokio::time::timeout(timeout, self.wait_for_permit(destination)).await
        else {
            return Err(JmsError::Provider(ProviderError::ResourceExhausted {
                message_id: "a message".to_owned(),
                destination: destination.to_string(),
                reason: format!(
                    "other sends have used all sessions of the template for {timeout:?} \
                     (`session_pool_size` is {})",
                    self.limit
                ),
            }));
        };

        options.timeout = Some(
            timeout
                .saturating_sub(start.elapsed())
                .max(MIN_REMAINING_TIMEOUT),
        );
        Ok(permit)
    }

    async fn wait_for_permit(&self, destination: &Destination) -> SemaphorePermit<'_> {
        // Reuse one `acquire` future across the warnings, so that the send keeps its place in the
        // semaphore's queue.
        let mut permit = pin!(self.send_permits.acquire());
        loop {
            match tokio::time::timeout(LONG_WAIT, &mut permit).await {
                Ok(permit) => return permit.expect("the semaphore is never closed"),
                Err(_) => self.warn_of_long_wait(destination),
            }
        }
    }

    fn warn_of_long_wait(&self, destination: &Destination) {
        let mut state = self.state.lock();
        if state
            .warned_at
            .is_some_and(|time| time.elapsed() < WARNING_INTERVAL)
        {
            return;
        }
        state.warned_at = Some(Instant::now());
        drop(state);

        tracing::warn!(
            template = self.factory.url(),
            %destination,
            sessions = self.limit,
            "a send has waited over {LONG_WAIT:?} because other sends use all sessions of its \
             template; give a blocked destination its own template, or raise `session_pool_size`"
        );
    }

    async fn borrow_pooled(
        &self,
        purpose: Purpose<'_>,
        mode: AcknowledgeMode,
        needs_permit: bool,
    ) -> Result<BorrowedSession<'_>, TemplateError> {
        let permit = match purpose {
            Purpose::Send(destination, options) if needs_permit => {
                Some(self.acquire_permit(destination, options).await?)
            }
            _ => None,
        };

        let (current, idle) = self.checkout(mode).await?;
        let session = match idle {
            Some(session) => session,
            None => current
                .connection
                .create_session(mode)
                .await
                .inspect_err(|error| self.discard_if_lost(current.generation, error))?,
        };

        let slot = PoolSlot {
            pool: self,
            mode,
            generation: current.generation,
            lent_out: false,
            _permit: permit,
        };
        Ok(BorrowedSession::pooled(session, slot))
    }

    /// Returns whether the session of the running message handler can be used for a non-transacted
    /// send. The broker gives sends on that session some headroom above its limits, because a
    /// blocked handler could never acknowledge its message and free space.
    fn can_send_on(&self, session: &Session) -> bool {
        self.mode == AcknowledgeMode::Auto
            && !session.is_transacted()
            && !session.is_capturing()
            && !session.refuses_caller()
            && session.is_open()
            && session.connection().factory().is_same(&self.factory)
    }

    /// Returns whether the template can join the transaction of the calling task's current session.
    ///
    /// The session must come from this pool's connection factory. Any operation can join such a
    /// session if it is transacted. Operations other than a receive can also join a session that is
    /// collecting sends for a transactional outbox.
    ///
    /// A task that has outlived its handler still joins, so that the session refuses the operation.
    fn can_join(&self, session: &Session, purpose: &Purpose<'_>, propagation: Propagation) -> bool {
        let has_transaction = session.is_transacted()
            || (!matches!(purpose, Purpose::Receive)
                && (session.is_capturing() || session.refuses_caller()));
        if !has_transaction || propagation.is_detached() || session.is_in_hook() {
            return false;
        }
        if session.connection().factory().is_same(&self.factory) {
            return true;
        }

        if !self.logged_other_factory.swap(true, Ordering::Relaxed) {
            tracing::info!(
                template = self.factory.url(),
                session = session.connection().factory().url(),
                "template uses a different connection factory than the current transacted session; \
                 its sends and receives are independent of that transaction"
            );
        }
        false
    }

    async fn checkout(
        &self,
        mode: AcknowledgeMode,
    ) -> Result<(PoolConnection, Option<Session>), JmsError> {
        if let Some(ready) = self.try_checkout(mode) {
            return Ok(ready);
        }

        let start = Instant::now();
        // Serialise connection attempts so that concurrent first calls share one connection.
        let mut last_failure = self.connect_lock.lock().await;
        if let Some(ready) = self.try_checkout(mode) {
            return Ok(ready);
        }
        // If a connection attempt failed while this call waited for the lock, return the same
        // error. Otherwise, each call would have to wait for all the calls before it to time out in
        // turn.
        if let Some((_, error)) = last_failure.as_ref().filter(|(time, _)| *time > start) {
            return Err(error.clone());
        }

        let connection = self
            .factory
            .create_connection()
            .await
            .inspect_err(|error| {
                *last_failure = Some((Instant::now(), error.clone()));
            })?;
        connection.start()?;

        let mut state = self.state.lock();
        state.last_generation += 1;
        let current = PoolConnection {
            generation: state.last_generation,
            connection,
        };
        let stale = (
            state.current.replace(current.clone()),
            std::mem::take(&mut state.idle),
        );
        drop(state);
        // Dropping the old connection and sessions closes them, so do it outside the lock.
        drop(stale);

        Ok((current, None))
    }

    /// Returns the current connection and an idle session, if any. Returns `None` if no connection
    /// is open.
    fn try_checkout(&self, mode: AcknowledgeMode) -> Option<(PoolConnection, Option<Session>)> {
        let mut state = self.state.lock();
        let current = state
            .current
            .clone()
            .filter(|current| current.connection.is_open())?;
        let session = state.idle.of(mode).pop();
        Some((current, session))
    }

    /// Puts `session` back in the pool. Drops the session instead if the pool is full or has
    /// reconnected since the session was opened.
    fn recycle(&self, session: Session, mode: AcknowledgeMode, generation: u64) {
        let mut state = self.state.lock();
        if state.idle.of(mode).len() < self.limit
            && state
                .current
                .as_ref()
                .is_some_and(|current| current.generation == generation)
        {
            state.idle.of(mode).push(session);
        }
    }

    /// Discards the pool's connection if `error` shows that the connection was lost, which
    /// `is_open` may not reflect yet. Does nothing if the connection identified by `generation` has
    /// already been replaced. Calls in progress keep their existing sessions.
    fn discard_if_lost(&self, generation: u64, error: &JmsError) {
        let mut state = self.state.lock();
        if matches!(error, JmsError::Provider(error) if error.ends_connection())
            && state
                .current
                .as_ref()
                .is_some_and(|current| current.generation == generation)
        {
            let stale = (state.current.take(), std::mem::take(&mut state.idle));
            drop(state);
            drop(stale);
        }
    }
}

impl<'a> BorrowedSession<'a> {
    #[inline]
    fn pooled(session: Session, slot: PoolSlot<'a>) -> Self {
        let sends = match slot.mode {
            AcknowledgeMode::Transacted => Inputs::guard_sends(),
            _ => None,
        };
        Self {
            session,
            slot: Some(slot),
            sends,
        }
    }

    pub(super) fn session(&self) -> &Session {
        &self.session
    }

    pub(super) fn settlement(&self) -> Settlement {
        match &self.slot {
            None => Settlement::Joined,
            Some(slot) if slot.mode == AcknowledgeMode::Transacted => Settlement::Transacted,
            Some(_) => Settlement::Auto,
        }
    }

    /// Returns the session to pass to a user callback. The session is never reused, because the
    /// callback may keep a clone.
    pub(super) fn lend(&mut self) -> Session {
        if let Some(slot) = &mut self.slot {
            slot.lent_out = true;
        }
        self.session.clone()
    }

    /// Gives the session back. If `outcome` is `Ok`, the session's transaction, if any, is
    /// committed and the session goes back to the pool. If `outcome` is `Err`, it is closed.
    ///
    /// The session of a joined transaction is neither committed nor closed.
    pub(super) async fn settle<R>(
        self,
        outcome: Result<R, TemplateError>,
    ) -> Result<R, TemplateError> {
        let settlement = self.settlement();
        let outcome = match outcome {
            Ok(value) if settlement == Settlement::Transacted => Box::pin(self.session.commit())
                .await
                .map(|()| value)
                .map_err(TemplateError::from),
            outcome => outcome,
        };

        if let Some(sends) = self.sends
            && outcome.is_ok()
        {
            sends.confirm();
        }
        let Some(slot) = self.slot else {
            return outcome;
        };
        match &outcome {
            Ok(_) if !slot.lent_out => slot.pool.recycle(self.session, slot.mode, slot.generation),
            // Close the session explicitly, because the callback may have kept a clone of it.
            Ok(_) => drop(Box::pin(self.session.close()).await),
            Err(error) => {
                if let TemplateError::Client(error) = error {
                    slot.pool.discard_if_lost(slot.generation, error);
                }
                drop(Box::pin(self.session.close()).await);
            }
        }

        outcome
    }
}

impl fmt::Debug for SessionPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionPool")
            .field("factory", &self.factory)
            .field("mode", &self.mode)
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}
