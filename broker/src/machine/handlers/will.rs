//! Admits a will: when its connection opens, and again when it is published.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_core::quota::Resource;
use corriere_core::{Destination, DiscardReason, Message};

use super::routing::{check_sendable, no_destination};
use crate::machine::admission::{Demand, Origin};
use crate::machine::budget::COPY_COST;
use crate::machine::errors::Expected;
use crate::machine::footprint::weight;
use crate::machine::ids::{ConnectionKey, NO_CONNECTION};
use crate::machine::mailboxes::{Will, is_transient};
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::machine::store_writes::SideWrites;
use crate::machine::timers::MailboxTimer;
use crate::reserved_names;

/// About how many times its size a fact reserves in the journal's checkpoint.
const FACT_SPACE_FACTOR: u64 = 6;
/// The size of a will that even a full store accepts, like a session, so that devices can connect
/// and drain the store.
const SMALL_WILL_BYTES: usize = 768;
/// The room for small wills that a mailbox with messages has beyond its user's share. Its device
/// may reconnect several times before it has drained them, and each connection leaves a will that
/// waits.
const DRAINING_WILL_BYTES: u64 = 8 * SMALL_WILL_BYTES as u64 * FACT_SPACE_FACTOR;

impl Machine {
    /// Validates and charges the will of `connection`, which is opening the mailbox with the
    /// private topic `mailbox`.
    pub(super) fn prepare_will(
        &mut self,
        connection: ConnectionKey,
        mailbox: &Destination,
        message: &Message,
        delay: Duration,
    ) -> Result<Will, ProviderError> {
        let destination = message
            .headers()
            .destination
            .as_ref()
            .ok_or_else(no_destination)?;
        check_sendable(destination)?;
        reserved_names::check(destination)?;
        self.check_send_cost(message)?;
        self.destinations.check_declared(destination)?;
        if self.destinations.has_forward_rules() {
            self.create_mirrors(connection, message)?;
        }

        if !is_transient(destination, &self.destinations) {
            self.create_for_send(connection, destination)?;
        }
        // The connection pays for a small will until it ends.
        let charge = match self.clients.account(connection) {
            Some(account) => Some(account.charge(Resource::Consumers, weight(message.size()) - 1)?),
            None => None,
        };
        let mut will = Will::new(message.clone(), delay);
        will.charge = charge;
        job::set_owner(&mut will.message, self.schedule_owner(connection));
        self.reserve_will_fact(connection, mailbox, &mut will)?;
        Ok(will)
    }

    /// Charges the fact of `will` to a nearly full store, or fails if it does not fit.
    fn reserve_will_fact(
        &mut self,
        connection: ConnectionKey,
        mailbox: &Destination,
        will: &mut Will,
    ) -> Result<(), ProviderError> {
        let topic_bytes = will
            .message
            .headers()
            .destination
            .as_ref()
            .map_or(0, |it| it.name().len());
        let size = will.message.size() + topic_bytes;
        let (bytes, is_small) = (size as u64 * FACT_SPACE_FACTOR, size <= SMALL_WILL_BYTES);

        // Wills have a share of their own, or those of connected devices would block their user's
        // sends.
        let mut payer: Arc<str> = format!("{}\nwills", self.clients.user(connection)).into();
        let mut room = self.store_account.remaining(&payer);
        if bytes > room && is_small && self.mailboxes.can_drain(mailbox, &self.destinations) {
            payer = format!("{payer}\n{mailbox}").into();
            room = DRAINING_WILL_BYTES.saturating_sub(self.store_account.used(&payer));
        }

        if bytes > room || (!is_small && self.admission.store_full_reason().is_some()) {
            let reason = format!(
                "the store has no room for a will of {size} bytes (`broker.store.store_limit`)"
            );
            return Err(ProviderError::QuotaExceeded { reason });
        }

        if self.store_account.share().is_some() {
            will.debit = Some(self.store_account.debit(&payer, bytes));
        }
        Ok(())
    }

    pub(super) fn publish_will(&mut self, number: u64, mut message: Message) {
        let Some(target) = message.headers().destination.clone().expected() else {
            return;
        };
        self.context.budget().charge(4 * COPY_COST);
        if let Some(guard) = &self.destinations.config().schedule_guard
            && job::owner(&message).is_some_and(|owner| !guard.permits(owner, &target))
        {
            self.report_discard(&target, DiscardReason::SendFailed);
            return self.mailboxes().cancel_will(number);
        }

        let owner = job::owner(&message).map(str::to_owned);
        job::set_owner(&mut message, None);
        let message = Arc::new(message);
        let demand = Demand::internal(
            target.clone(),
            Arc::clone(&message),
            owner.as_deref(),
            Origin::Producer,
        );
        let ticket = match self.admit_internal(&demand) {
            Ok(ticket) => ticket,
            Err(limit) => {
                self.warn_waiting(&demand, limit, "wills are waiting");
                return self.mailboxes().retry(MailboxTimer::Will(number));
            }
        };
        self.mailboxes().create_transient_topic(&target);
        let Some(mut routed) = self.route_send(message, NO_CONNECTION) else {
            self.report_discard(&target, DiscardReason::TemporaryDeleted);
            return self.mailboxes().cancel_will(number);
        };

        self.charge(ticket, &mut routed);
        let mut side = SideWrites::default();
        self.retain_early(&routed, &mut side);
        self.mailboxes().store_will(number, routed, side);
    }
}
