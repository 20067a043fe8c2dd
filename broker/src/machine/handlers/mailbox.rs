//! Passes commands, timers and completed writes to the mailboxes, and does what they ask of the
//! machine.

use corriere_broker_store::EnqueueReason;
use corriere_core::provider::{Confirmation, MailboxCommand, ProviderError};

use super::reply::Reply;
use crate::machine::continuation::MailboxWrite;
use crate::machine::ids::{ConnectionKey, RequestId};
use crate::machine::mailboxes::{Applied, MailboxRequest, Prerequisite};
use crate::machine::state::Machine;
use crate::machine::timers::MailboxTimer;

impl Machine {
    pub(super) fn handle_mailbox_command(
        &mut self,
        connection: ConnectionKey,
        request: RequestId,
        command: MailboxCommand,
    ) -> Result<Reply, ProviderError> {
        let prerequisite = self.mailboxes().plan(connection, &command)?;
        let (mark, mut will) = (self.writes.mark(), None);
        if let MailboxCommand::Open(open) = &command
            && let Some(message) = &open.will
            && let Some(Prerequisite::Open { subscribe, .. }) = &prerequisite
        {
            will = Some(self.prepare_will(
                connection,
                &subscribe.destination,
                message,
                open.will_delay,
            )?);
        }

        match prerequisite {
            Some(Prerequisite::Open {
                replaced,
                subscribe,
            }) => {
                if let Some(name) = replaced {
                    self.unsubscribe(&name)?;
                }
                self.open_consumer(connection, RequestId::ONE_WAY, &subscribe)?;
            }
            Some(Prerequisite::JoinGroup(subscribe)) => {
                self.open_consumer(connection, RequestId::ONE_WAY, &subscribe)?;
                self.advise_consumer(connection, &subscribe);
                self.mailboxes()
                    .on_consumer_changed((connection, subscribe.subscription));
            }
            Some(Prerequisite::Acknowledge(ack)) => {
                self.acknowledge(connection, RequestId::ONE_WAY, &ack)?;
            }
            None => {}
        }

        let (queue, reply) = match self
            .mailboxes()
            .apply(connection, request, command, will, mark)?
        {
            Applied::Done => return Ok(Reply::WhenStored),
            Applied::Bound(queue) => (queue, Reply::WhenStored),
            Applied::Resumed(queue) => (queue, Reply::Deferred),
        };
        self.continue_replays(queue);
        Ok(reply)
    }

    pub(super) fn on_mailbox_timer(&mut self, timer: MailboxTimer) {
        let Some(request) = self.mailboxes().on_timer(timer) else {
            return;
        };
        match request {
            MailboxRequest::PublishWill(number, message) => self.publish_will(number, *message),
            MailboxRequest::Unsubscribe(name) => {
                if self.unsubscribe(&name).is_err() {
                    self.mailboxes().retry(timer);
                }
            }
        }
    }

    pub(super) fn on_mailbox_stored(&mut self, write: MailboxWrite, is_stored: bool) {
        self.mailboxes().on_stored(&write, is_stored);
        match write {
            MailboxWrite::State { .. } => {}
            // This succeeds even if the store has rejected the new expiry, because consumers must
            // be able to drain it.
            MailboxWrite::Resumed { mailbox, request } => {
                let contents = self
                    .mailboxes
                    .contents(mailbox)
                    .map(|it| Confirmation::Resumed(Box::new(it)));
                self.confirm(request, contents.ok_or(ProviderError::ConnectionLost));
            }
            MailboxWrite::Will { routed, .. } if is_stored => {
                self.enqueue_routed(routed, EnqueueReason::MovedIn, None);
            }
            MailboxWrite::Will { routed, .. } => self.cache.release_routed(routed),
        }
    }
}
