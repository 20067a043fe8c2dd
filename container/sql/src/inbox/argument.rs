//! Extracts the [`Inbox`] argument of a handler.

use corriere_container::beans::{Bean, BeanArgument, BeanRequest, Beans};
use corriere_container::internal::{BeansInternals, ListenerErrorInternals};
use corriere_container::listener::{FromDelivery, Invocation, ListenerDef, ListenerError};
use sqlx::Pool;

use super::unit_of_work::{UnitOfWork, WAIT_FOR_DATABASE};
use super::{Inbox, InboxError};
use crate::database::Driver;
use crate::outbox::Outbox;

impl<DB: Driver> FromDelivery for Inbox<DB> {
    const BEANS: &'static [BeanRequest] =
        &[BeanRequest::of::<Pool<DB>>(), BeanRequest::of::<Outbox>()];
    const DESCRIBES_ONE_MESSAGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let pool = invocation.bean::<Pool<DB>>()?;
        let outbox = invocation.bean::<Outbox>()?;

        if let Some(work) = UnitOfWork::of(invocation) {
            // A transaction is already open. In a saga's method, the `Inbox` argument shares the
            // transaction that the saga has begun.
            let reason = "a handler can have only one `Inbox` argument, and in a saga it must use the saga's data source";
            return work
                .take_inbox(&outbox)
                .ok_or_else(|| ListenerError::new(WAIT_FOR_DATABASE, reason));
        }

        UnitOfWork::check(invocation, &outbox)?;
        let (inbox, transaction) = Self::begin(&pool, &outbox, invocation)
            .await
            .map_err(begin_error)?;
        UnitOfWork::new(invocation, outbox)
            .with_transaction(transaction)
            .join(invocation);
        Ok(inbox)
    }
}

/// Chooses the disposition for a transaction that could not begin.
pub(crate) fn begin_error(error: InboxError) -> ListenerError {
    match error {
        InboxError::MissingKey => ListenerError::dead_letter(error),
        InboxError::Duplicate => ListenerError::new(WAIT_FOR_DATABASE, error).into_duplicate(),
        _ => ListenerError::new(WAIT_FOR_DATABASE, error).into_outage(),
    }
}

/// Returns the outbox of the data source that one of the [`transaction_arguments`] selects.
pub(crate) fn outbox_of(argument: &BeanArgument, beans: &Beans) -> Option<Bean<Outbox>> {
    match argument.bean {
        Some(name) => beans.named(name).ok(),
        None => beans.for_argument(argument.name).ok(),
    }
}

/// Returns the arguments that each need a database transaction, which are identified by their
/// dependency on an `Outbox` bean. A saga's step is such an argument, and a plain `Inbox` shares
/// its transaction.
pub(crate) fn transaction_arguments(
    listener: &ListenerDef,
) -> impl Iterator<Item = &'static BeanArgument> {
    listener.beans.iter().filter(|argument| {
        let is_shared =
            listener.saga.is_some() && argument.requests == <Inbox as FromDelivery>::BEANS;
        argument.requests.get(1) == Some(&BeanRequest::of::<Outbox>()) && !is_shared
    })
}
