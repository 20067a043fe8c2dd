//! The [`Inbox`] handler argument, and the database transaction that the container commits for it.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::{Delivery, DiscardReason, Message, Session};
use corriere_sql::saga::SagaStore;
use corriere_sql::sqlx::Pool;
use corriere_sql::{Dialect, Driver, Inbox, InboxError, InboxTransaction, Outbox};
use corriere_templates::requests;
use parking_lot::Mutex;

use super::unit_of_work::{SQLITE_WRITERS, SqliteWriter, UnitOfWork};
use super::{Disposition, FromDelivery, Invocation, ListenerDef, ListenerError, Outcome};
use crate::beans::{Bean, BeanArgument, BeanRequest, Beans};

/// The disposition for errors that are not the message's fault, such as a database outage. The attempt does
/// not count towards the redelivery limit, so an outage cannot dead-letter messages.
pub(crate) const WAIT_FOR_DATABASE: Disposition = Disposition::Postpone { delay: Duration::from_secs(1) };

/// The session of each handler that a SQLite writer may be waiting for, and the correlation id of its request.
static RESPONDERS: Mutex<Vec<(Session, Arc<str>)>> = Mutex::new(Vec::new());

/// How many callers of a request are examined. They form a cycle if a handler's task calls the same listener.
const MAX_CALL_DEPTH: usize = 32;

/// Lists a session in [`RESPONDERS`] until it is dropped.
pub(crate) struct Responder(Session);

impl Responder {
    /// Lists the handler if its message is a request that could come from a SQLite writer.
    pub(crate) fn register(invocation: &Invocation) -> Option<Self> {
        if !requests::is_request(invocation.message()) || SQLITE_WRITERS.lock().is_empty() {
            return None;
        }
        let id = invocation.message().headers().correlation_id.clone()?;
        RESPONDERS.lock().push((invocation.session().clone(), id));
        Some(Self(invocation.session().clone()))
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        let _entry = RESPONDERS.lock().extract_if(.., |(session, _)| session.is_same(&self.0)).next();
    }
}

/// Returns whether the handler that holds the write lock of `outbox` waits for the reply to `request`, directly or
/// through other listeners of this process.
fn is_awaited_by_writer(request: &Message, outbox: &Outbox) -> bool {
    let mut id = request.headers().correlation_id.clone();
    for _ in 0..MAX_CALL_DEPTH {
        let Some(caller) = requests::awaited(|it| Some(&it.correlation_id) == id.as_ref()).pop() else {
            return false;
        };
        let is_caller = |(session, locked): &(Session, Bean<Outbox>)| {
            session.is_same(&caller.session) && std::ptr::eq(&**locked, outbox)
        };
        if SQLITE_WRITERS.lock().iter().any(is_caller) {
            return true;
        }
        let responders = RESPONDERS.lock();
        id = responders
            .iter()
            .find(|(session, _)| session.is_same(&caller.session))
            .map(|(_, id)| Arc::clone(id));
    }
    false
}

impl<DB: Driver> FromDelivery for Inbox<DB> {
    const BEANS: &'static [BeanRequest] = &[BeanRequest::of::<Pool<DB>>(), BeanRequest::of::<Outbox>()];

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let (pool, outbox) = (invocation.bean::<Pool<DB>>()?, invocation.bean::<Outbox>()?);
        if let Some(work) = &invocation.unit_of_work {
            // A saga's method shares the transaction of its step.
            if let Some(saga) = &mut invocation.saga
                && std::ptr::eq(&*work.outbox, &*outbox)
                && let Some(inbox) =
                    (saga.inbox.get_mut() as &mut dyn Any).downcast_mut().and_then(Option::<Self>::take)
            {
                return Ok(inbox);
            }
            let reason = "a handler can have only one `Inbox` argument, and in a saga it must use the saga's data source";
            return Err(ListenerError::new(WAIT_FOR_DATABASE, reason));
        }
        invocation.check_outbox(&outbox)?;
        let messages = invocation.deliveries().iter().map(Delivery::message).collect();
        let (inbox, transaction) =
            Self::begin(&pool, invocation.listener(), messages).await.map_err(begin_error)?;
        invocation.begin_unit_of_work(outbox);
        invocation.set_transaction(transaction);
        Ok(inbox)
    }
}

/// Chooses the disposition for a transaction that could not begin.
pub(crate) fn begin_error(error: InboxError) -> ListenerError {
    match error {
        InboxError::MissingKey => ListenerError::dead_letter(error),
        _ => ListenerError::new(WAIT_FOR_DATABASE, error),
    }
}

/// Returns whether `error` postpones its message because the database is unavailable.
pub(crate) fn waits_for_database(error: &ListenerError) -> bool {
    matches!(error.disposition(), Disposition::Postpone { .. })
        && matches!(error.source().downcast_ref(), Some(InboxError::Database(_)))
}

impl ListenerDef {
    /// Returns the store of the listener's saga, which its first argument selects.
    pub(crate) fn saga_store(&self, beans: &Beans) -> Option<Bean<SagaStore>> {
        let step = self.beans.first()?;
        match step.bean {
            Some(name) => beans.named(name).ok(),
            None => beans.for_argument(step.name).ok(),
        }
    }

    /// Returns the arguments that each need a database transaction, which are identified by their dependency on an
    /// `Outbox` bean. A saga's step is such an argument, and a plain `Inbox` shares its transaction.
    pub(crate) fn inbox_arguments(&self) -> impl Iterator<Item = &'static BeanArgument> {
        self.beans.iter().filter(|argument| {
            let is_shared = self.saga.is_some() && argument.requests == <Inbox as FromDelivery>::BEANS;
            argument.requests.get(1) == Some(&BeanRequest::of::<Outbox>()) && !is_shared
        })
    }
}

impl Invocation {
    /// Checks that this handler can begin a transaction in the database of `outbox`.
    pub(crate) fn check_outbox(&self, outbox: &Outbox) -> Result<(), ListenerError> {
        if !outbox.connection_factory().is_same(self.session().connection().factory()) {
            let reason = "a listener with an `Inbox` argument must have the same `connection_factory` as its data source";
            return Err(ListenerError::new(WAIT_FOR_DATABASE, reason));
        }
        if outbox.dialect() != Dialect::Sqlite
            || !requests::is_request(self.message())
            || !is_awaited_by_writer(self.message(), outbox)
        {
            return Ok(());
        }
        Err(ListenerError::reject(format!(
            "listener `{}` needs the write lock of the SQLite database, which a caller's `Inbox` transaction holds \
             while it waits for the reply; send a message instead of a request, or use PostgreSQL or MariaDB",
            self.listener()
        )))
    }

    /// Starts to collect the handler's sends for `outbox`. Call this once the transaction has begun.
    pub(crate) fn begin_unit_of_work(&mut self, outbox: Bean<Outbox>) {
        let session = self.session();
        let mut writer = None;
        if outbox.dialect() == Dialect::Sqlite {
            SQLITE_WRITERS.lock().push((session.clone(), outbox.clone()));
            writer = Some(SqliteWriter(session.clone()));
        }
        let (sends, redelivery_requests) = (session.capture_sends(), session.redelivery_requests());
        self.unit_of_work =
            Some(UnitOfWork { transaction: None, sends, outbox, redelivery_requests, _writer: writer });
    }

    /// Sets the transaction that the container commits if the handler succeeds.
    pub(crate) fn set_transaction(&mut self, transaction: Box<dyn InboxTransaction>) {
        if let Some(work) = &mut self.unit_of_work {
            work.transaction = Some(transaction);
        }
    }

    pub(crate) fn has_transaction(&self) -> bool {
        self.unit_of_work.as_ref().is_some_and(|work| work.transaction.is_some())
    }

    pub(crate) fn roll_back_inbox(&mut self) {
        self.unit_of_work = None;
        if let Some(saga) = &mut self.saga {
            *saga.inbox.get_mut() = None;
        }
    }

    /// Rolls back the database transaction if the handler failed. This must happen before middleware can turn
    /// the failure into a success.
    ///
    /// If a single message failed with `InboxError::Duplicate`, it is reported as handled. A batch that
    /// contains a duplicate still fails, so that the container retries smaller batches until the duplicate is
    /// isolated.
    pub(crate) fn apply_to_inbox(&mut self, outcome: Outcome) -> Outcome {
        let Outcome::Failed(error) = &outcome else { return outcome };
        self.roll_back_inbox();
        if matches!(error.source().downcast_ref(), Some(InboxError::Duplicate))
            && self.deliveries().len() == 1
        {
            DiscardReason::Duplicate.count(1);
            tracing::debug!(listener = self.listener(), "skipping a duplicate message");
            return Outcome::DONE;
        }
        outcome
    }

    /// Commits the handler's database transaction if `result` is `Ok`, and rolls it back otherwise.
    pub(crate) async fn complete_inbox(
        &mut self,
        result: Result<(), ListenerError>,
    ) -> Result<(), ListenerError> {
        let Some(UnitOfWork { transaction, sends, outbox, redelivery_requests, .. }) =
            self.unit_of_work.take()
        else {
            return result;
        };
        // Middleware may have cancelled a saga's method and still returned `Ok`.
        self.roll_back_inbox();
        result?;
        let Some(transaction) = transaction else { return Ok(()) };
        // A handler can release a message and still return `Ok`. The rest of its batch must not be acknowledged.
        if self.session().redelivery_requests() != redelivery_requests {
            return Err(ListenerError::redeliver(
                "the handler released a message, so its inbox transaction was rolled back",
            ));
        }
        let sends = sends.finish();
        let has_sends = !sends.is_empty();
        transaction.commit(sends).await?;
        if has_sends {
            outbox.wake();
        }
        Ok(())
    }
}
