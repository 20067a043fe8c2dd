//! The [`Inbox`] handler argument, and the database transaction that the container commits for it.

use std::time::Duration;

use corriere_core::Delivery;
use corriere_core::DiscardReason;
use corriere_core::client::SendCapture;
use corriere_sql::sqlx::Pool;
use corriere_sql::{Driver, Inbox, InboxError, InboxTransaction, Outbox};

use super::{Disposition, FromDelivery, Invocation, ListenerDef, ListenerError, Outcome};
use crate::beans::{Bean, BeanArgument, BeanRequest};

/// The disposition for errors that are not the message's fault, such as a database outage. The attempt does
/// not count towards the redelivery limit, so an outage cannot dead-letter messages.
const WAIT_FOR_DATABASE: Disposition = Disposition::Postpone { delay: Duration::from_secs(1) };

/// A handler's open database transaction and the messages that it has sent so far. Dropping this value rolls
/// back the transaction and discards the messages.
#[derive(Debug)]
pub(super) struct UnitOfWork {
    transaction: Box<dyn InboxTransaction>,
    sends: SendCapture,
    outbox: Bean<Outbox>,
    /// The value of `Session::redelivery_requests` when the transaction began. A change means that the
    /// handler has released a message, so the transaction must not commit.
    redelivery_requests: u64,
}

impl<DB: Driver> FromDelivery for Inbox<DB> {
    const BEANS: &'static [BeanRequest] = &[BeanRequest::of::<Pool<DB>>(), BeanRequest::of::<Outbox>()];

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        if invocation.unit_of_work.is_some() {
            return Err(ListenerError::new(
                WAIT_FOR_DATABASE,
                "a handler can have only one `Inbox` argument",
            ));
        }
        let (pool, outbox) = (invocation.bean::<Pool<DB>>()?, invocation.bean::<Outbox>()?);
        let session = invocation.session().clone();
        if !outbox.connection_factory().is_same(session.connection().factory()) {
            let reason = "a listener with an `Inbox` argument must have the same `connection_factory` as its data source";
            return Err(ListenerError::new(WAIT_FOR_DATABASE, reason));
        }
        let messages = invocation.deliveries().iter().map(Delivery::message).collect();
        let begun = Self::begin(&pool, invocation.listener(), messages).await;
        let (inbox, transaction) = begun.map_err(|error| match error {
            InboxError::MissingKey => ListenerError::dead_letter(error),
            _ => ListenerError::new(WAIT_FOR_DATABASE, error),
        })?;
        let (sends, redelivery_requests) = (session.capture_sends(), session.redelivery_requests());
        invocation.unit_of_work = Some(UnitOfWork { transaction, sends, outbox, redelivery_requests });
        Ok(inbox)
    }
}

impl ListenerDef {
    /// Returns the handler's [`Inbox`] arguments, which are identified by their dependency on an `Outbox`
    /// bean.
    pub(crate) fn inbox_arguments(&self) -> impl Iterator<Item = &'static BeanArgument> {
        self.beans.iter().filter(|argument| argument.requests.get(1) == Some(&BeanRequest::of::<Outbox>()))
    }
}

impl Invocation {
    pub(crate) fn roll_back_inbox(&mut self) {
        self.unit_of_work = None;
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
        let Some(UnitOfWork { transaction, sends, outbox, redelivery_requests }) = self.unit_of_work.take()
        else {
            return result;
        };
        result?;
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
