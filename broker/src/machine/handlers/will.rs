//! Wills: the messages that the broker publishes for a mailbox whose connection has ended.
//!
//! A will is stored while its connection is open, so a restart publishes the wills of the connections that a crash
//! has ended. One store batch publishes a will, retains it and deletes its fact, so a crash cannot repeat it.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::message::RETAIN;
use corriere_core::provider::ProviderError;
use corriere_core::quota::Resource;
use corriere_core::{DiscardReason, Message, Timestamp};
use corriere_store::EnqueueReason;

use super::routing::{check_sendable, no_destination};
use crate::internal;
use crate::machine::admission::{Demand, Origin};
use crate::machine::budget::COPY_COST;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::errors::Expected;
use crate::machine::facts::FactKey;
use crate::machine::footprint::weight;
use crate::machine::ids::{ConnectionKey, NO_CONNECTION};
use crate::machine::mailboxes::{MailboxWrite, Will};
use crate::machine::scheduler::job;
use crate::machine::state::Machine;
use crate::machine::store_writes::SideWrites;
use crate::machine::timers::{MailboxTimer, Timer};

/// The time after which a will tries again if it is waiting for memory, or if the store has rejected it.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// About how many times its size a fact reserves in the journal's checkpoint.
const FACT_SPACE_FACTOR: u64 = 6;
/// The size of a will that even a full store accepts, like a session, so that devices can connect and drain the store.
const SMALL_WILL_BYTES: usize = 768;

impl Machine {
    /// Validates and charges the will of `connection`. The caller must set its mailbox.
    pub(super) fn prepare_will(
        &mut self,
        connection: ConnectionKey,
        message: &Message,
        delay: Duration,
    ) -> Result<Will, ProviderError> {
        let destination = message.headers().destination.as_ref().ok_or_else(no_destination)?;
        check_sendable(destination)?;
        internal::check(destination)?;
        self.check_send_cost(message)?;
        self.destinations.check_declared(destination)?;
        if self.destinations.has_forward_rules() {
            self.create_mirrors(connection, message)?;
        }
        if !self.is_transient(destination) {
            self.create_for_send(connection, destination)?;
        }
        // The connection pays for a small will until it ends.
        let charge = match self.clients.account(connection) {
            Some(account) => Some(account.charge(Resource::Consumers, weight(message.size()) - 1)?),
            None => None,
        };
        let mut will = Will::new(message.clone(), milliseconds(delay));
        will.charge = charge;
        job::set_owner(&mut will.message, self.schedule_owner(connection));
        self.reserve_will_fact(connection, &mut will)?;
        Ok(will)
    }

    /// Charges the fact of `will` to a nearly full store, or fails if it does not fit.
    fn reserve_will_fact(&mut self, connection: ConnectionKey, will: &mut Will) -> Result<(), ProviderError> {
        let size = will.message.size();
        if size <= SMALL_WILL_BYTES {
            return Ok(());
        }
        // Wills have a share of their own, or those of connected devices would block their user's sends.
        let payer: Arc<str> = format!("{}\nwills", self.clients.user(connection)).into();
        let bytes = size as u64 * FACT_SPACE_FACTOR;
        if self.admission.store_full_reason().is_some() || bytes > self.store_account.remaining(&payer) {
            let reason =
                format!("the store has no room for a will of {size} bytes (`broker.store.store_limit`)");
            return Err(ProviderError::QuotaExceeded { reason });
        }
        if self.store_account.share().is_some() {
            will.debit = Some(self.store_account.debit(&payer, bytes));
        }
        Ok(())
    }

    pub(super) fn add_will(&mut self, will: Will) -> u64 {
        let number = self.mailboxes.next_number();
        if let Some(fact) = will.to_fact(number).expected() {
            self.writes.push(fact);
        }
        self.mailboxes.insert_will(number, will);
        number
    }

    /// Starts the delay of a will whose connection has ended. The delay ends no later than the will's mailbox.
    pub(super) fn start_will_delay(&mut self, number: u64) {
        let now = self.context.now();
        let Some(will) = self.mailboxes.will(number).expected() else { return };
        if let Some(charge) = &mut will.charge {
            charge.set(weight(will.message.size()));
        }
        let (mailbox, delay_millis) = (will.mailbox, will.delay_millis);
        let mut due = now;
        if let Some(mailbox) = self.mailboxes.get_mut(mailbox)
            && let Some(since) = mailbox.offline_since
        {
            due = Timestamp(since.0.saturating_add(delay_millis.min(mailbox.expiry_millis)));
            if due > now {
                mailbox.will = Some(number);
            }
        }
        self.set_will_due(number, due.max(now));
    }

    pub(super) fn set_will_due(&mut self, number: u64, due: Timestamp) {
        let Some(will) = self.mailboxes.will(number).expected() else { return };
        if let Some(earlier) = will.due.replace(due) {
            self.timers.remove(earlier, Timer::Mailbox(MailboxTimer::Will(number)));
        }
        self.timers.insert(due, Timer::Mailbox(MailboxTimer::Will(number)));
    }

    /// Returns whether the will exists and is still waiting for its delay.
    pub(super) fn is_will_delayed(&mut self, number: u64) -> bool {
        let now = self.context.now();
        self.mailboxes.will(number).is_some_and(|will| will.due > Some(now))
    }

    pub(super) fn cancel_will(&mut self, number: u64) {
        if let Some(will) = self.mailboxes.will(number).expected()
            && let Some(due) = will.due
        {
            self.timers.remove(due, Timer::Mailbox(MailboxTimer::Will(number)));
        }
        self.mailboxes.remove_will(number);
        self.writes.push(FactKey::Will(number).delete());
    }

    pub(super) fn publish_will(&mut self, number: u64) {
        let now = self.context.wall();
        let Some(will) = self.mailboxes.will(number).expected() else { return };
        let mut message = will.message.clone();
        let Some(target) = message.headers().destination.clone().expected() else { return };
        // While the will was waiting for room, its device may have come back and said so.
        let follows = *will.follows.get_or_insert(self.cache.last_id());
        if self.retained.has_newer(target.name(), follows) {
            message.properties_mut_unchecked().remove(RETAIN);
        }
        self.context.budget().charge(4 * COPY_COST);
        if let Some(guard) = &self.destinations.config().schedule_guard
            && job::owner(&message).is_some_and(|owner| !guard.permits(owner, &target))
        {
            self.report_discard(&target, DiscardReason::SendFailed);
            return self.cancel_will(number);
        }
        let owner = job::owner(&message).map(str::to_owned);
        job::set_owner(&mut message, None);
        let headers = message.headers_mut();
        if let Some(expiration) = headers.expiration {
            headers.expiration = Some(now.saturating_add(expiration.since(headers.timestamp)));
        }
        headers.timestamp = now;
        let message = Arc::new(message);
        let demand =
            Demand::internal(target.clone(), Arc::clone(&message), owner.as_deref(), Origin::Producer);
        let ticket = match self.admit_internal(&demand) {
            Ok(ticket) => ticket,
            Err(limit) => {
                self.warn_waiting(&demand, limit, "wills are waiting");
                return self.timers.insert(
                    self.context.now().saturating_add(RETRY_DELAY),
                    Timer::Mailbox(MailboxTimer::Will(number)),
                );
            }
        };
        self.create_transient_topic(&target);
        let Some(mut routed) = self.route_send(message, NO_CONNECTION) else {
            self.report_discard(&target, DiscardReason::TemporaryDeleted);
            return self.cancel_will(number);
        };
        self.charge(ticket, &mut routed);
        let mut side = SideWrites::default();
        side.operations.push(FactKey::Will(number).delete());
        self.retain_early(&routed, &mut side);
        // Like a dead letter, a will has no sender who could repeat it if the store is full.
        let append = self.destinations.append_operation(&routed, EnqueueReason::MovedIn, || None);
        self.writes.begin_batch(append, OnStored::Mailbox(Box::new(MailboxWrite::Will { number, routed })));
        self.writes.join_last(side);
    }

    /// Ends the publication of a will. Nothing can cancel the will in the meantime, because its delay is over.
    pub(super) fn on_will_stored(&mut self, number: u64, routed: RoutedMessage, is_stored: bool) {
        if is_stored {
            self.mailboxes.remove_will(number);
            self.enqueue_routed(routed, EnqueueReason::MovedIn, None);
        } else {
            self.cache.release_routed(routed);
            self.timers.insert(
                self.context.now().saturating_add(RETRY_DELAY),
                Timer::Mailbox(MailboxTimer::Will(number)),
            );
        }
    }
}

pub(super) fn milliseconds(duration: Duration) -> u64 {
    Timestamp(0).saturating_add(duration).0
}
