//! Wraps a provider connection to check permissions on every command, regardless of the wire
//! protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere_core::advisory::CONSUMER_TOPICS;
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{
    AcceptorCommand, AccessCheck, Capabilities, Command, MailboxCommand, ProviderConnection,
    ProviderError, Receipt, SubscriptionKind,
};
use corriere_core::schedule::{SchedulerAction, SchedulerRequest};
use corriere_core::{Destination, Message, TransactionId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::ownership::Ownership;
use super::principal::{AccessDenied, Permission, Principal, scoped_name};
use super::rules::{ConnectionKey, Reauthorize};

/// Number of access denials to log per connection before rate limiting starts. Beyond this number,
/// a denial is logged only when the running total is a power of two.
const MAX_LOGGED_DENIALS: u64 = 16;

/// A provider connection wrapper that rejects a command if the client lacks the required
/// permission.
#[derive(Debug)]
pub(super) struct AuthorizedConnection {
    inner: Arc<dyn ProviderConnection>,
    principal: Principal,
    peer: SocketAddr,
    may_create_temporary: bool,
    may_use_xa: bool,
    ownership: Arc<Mutex<Ownership>>,
    denials: AtomicU64,
    eviction: Arc<Notify>,
    /// The destination of the last permitted send, and the [version](Principal::version) of the
    /// permissions that allowed it. Further sends to that destination need neither the rules nor
    /// their lock.
    last_written: Mutex<Option<(u64, Destination)>>,
}

impl AuthorizedConnection {
    pub(super) fn new(
        inner: Arc<dyn ProviderConnection>,
        principal: Principal,
        peer: SocketAddr,
        may_create_temporary: bool,
        may_use_xa: bool,
        ownership: Arc<Mutex<Ownership>>,
        eviction: Arc<Notify>,
    ) -> Arc<Self> {
        let connection = Arc::new(Self {
            inner,
            principal,
            peer,
            may_create_temporary,
            may_use_xa,
            ownership,
            denials: AtomicU64::new(0),
            eviction,
            last_written: Mutex::default(),
        });
        let weak = Arc::<Self>::downgrade(&connection);
        connection
            .principal
            .rules()
            .add_connection(connection.key(), weak);

        // A revocation during the login could not find this connection.
        if connection.principal.is_revoked() {
            connection.reauthorize();
        }
        connection
    }

    fn key(&self) -> ConnectionKey {
        (self.principal.id(), std::ptr::from_ref(self).addr())
    }

    /// Passes `command` to `submit` if it is permitted.
    fn forward<T>(
        &self,
        command: Command,
        submit: impl FnOnce(Command) -> T,
    ) -> Result<T, ProviderError> {
        let version = self.principal.version();
        self.admit(&command)?;
        let result = submit(self.scope_to_user(command));
        // The permissions may have changed after the check, but before the provider had the
        // command.
        if self.principal.version() != version {
            self.reauthorize();
        }
        Ok(result)
    }

    fn check(&self, command: &Command) -> Result<(), AccessDenied> {
        match command {
            Command::Send(send) => self.check_send(&send.message),
            Command::OpenProducer {
                destination: Some(destination),
                ..
            } => self.principal.check(Permission::Write, destination),
            Command::OpenSubscription(subscribe) => {
                check_read(&self.principal, &subscribe.destination)?;
                // Otherwise a consumer could put messages into any queue by failing them.
                let queue = subscribe.dead_letter_queue();
                queue.map_or(Ok(()), |queue| {
                    self.principal.check(Permission::Write, queue)
                })
            }
            Command::Browse { destination, .. } => check_read(&self.principal, destination),
            Command::ListTopics { topic, .. } => check_read(&self.principal, topic),
            // The list names the subscriptions of other users, as these advisories do.
            Command::ListSubscriptions => match Destination::topic(CONSUMER_TOPICS) {
                Ok(advisories) => check_read(&self.principal, &advisories),
                Err(error) => Err(self.principal.denial(error)),
            },
            Command::DeleteDestination { destination } => {
                self.principal.check(Permission::Admin, destination)
            }
            Command::CreateTemporary { destination } if self.may_create_temporary => {
                self.check_temporary_use()?;
                self.claim_temporary(destination)
            }
            Command::CreateTemporary { .. } => Err(self.principal.denial(
                "may not create temporary destinations (`broker.temporary_destination_groups`)",
            )),
            Command::Acceptor(AcceptorCommand::Mailbox(command)) => match &**command {
                MailboxCommand::Open(open)
                    if !open.expiry.is_zero() && !self.principal.has_any_permission() =>
                {
                    Err(self.principal.denial(
                        "has no permission on any destination, which a persistent session needs",
                    ))
                }
                MailboxCommand::Open(open) => match &open.will {
                    Some(will) => self.check_will(will),
                    None => Ok(()),
                },
                MailboxCommand::Bind { filter, .. } => check_read(&self.principal, &filter.topic),
                MailboxCommand::Unbind { .. }
                | MailboxCommand::Put { .. }
                | MailboxCommand::Leave { .. } => Ok(()),
            },
            // These commands affect only resources of this connection or of its user.
            Command::OpenSession { .. }
            | Command::CloseSession { .. }
            | Command::OpenProducer {
                destination: None, ..
            }
            | Command::CloseProducer { .. }
            | Command::CloseSubscription { .. }
            | Command::Acknowledge(_)
            | Command::MarkDelivered { .. }
            | Command::GrantCredit { .. }
            | Command::Drain { .. }
            | Command::SetPrefetch { .. }
            | Command::Begin {
                transaction: TransactionId::Local(_),
            }
            | Command::Commit {
                transaction: TransactionId::Local(_),
                ..
            }
            | Command::Rollback {
                transaction: TransactionId::Local(_),
                ..
            }
            | Command::DeleteTemporary { .. }
            | Command::Unsubscribe { .. }
            | Command::WatchEvents
            | Command::Acceptor(
                AcceptorCommand::AbortSubscription { .. }
                | AcceptorCommand::Requeue { .. }
                | AcceptorCommand::MarkWritten { .. }
                | AcceptorCommand::SetRollbackOnly { .. }
                | AcceptorCommand::ReleaseClientId,
            )
            | Command::Close => Ok(()),
            // XA commands can complete the transactions of other users.
            Command::Begin { .. }
            | Command::End { .. }
            | Command::Prepare { .. }
            | Command::Commit { .. }
            | Command::Rollback { .. }
            | Command::Forget { .. }
            | Command::Recover => {
                let is_allowed = self.may_use_xa && !self.principal.is_revoked();
                is_allowed.then_some(()).ok_or_else(|| {
                    self.principal
                        .denial("may not use XA transactions (`broker.xa_groups`)")
                })
            }
            // Commands that are added to the SPI later are restricted until they are listed above.
            _ if self.principal.is_admin() => Ok(()),
            _ => Err(self
                .principal
                .denial("must be in the group `admins` for this operation")),
        }
    }

    fn check_send(&self, message: &Message) -> Result<(), AccessDenied> {
        let Some(destination) = &message.headers().destination else {
            return Err(self
                .principal
                .denial("sent a message without a destination"));
        };
        if let Some(Ok(request)) = SchedulerRequest::of(message) {
            return self.check_scheduler_request(&request, destination);
        }

        self.check_write(destination)?;
        // A bridge speaks for other senders, so an imitation could make their messages look like
        // duplicates.
        if message.is_bridged()
            && !destination.is_temporary()
            && self
                .principal
                .check(Permission::Admin, destination)
                .is_err()
        {
            let reason = format!(
                "needs the admin permission on {destination} to forward messages as a bridge"
            );
            return Err(self.principal.denial(reason));
        }
        Ok(())
    }

    fn check_will(&self, will: &Message) -> Result<(), AccessDenied> {
        match &will.headers().destination {
            Some(destination) => self.check_write(destination),
            None => Err(self.principal.denial("set a will without a destination")),
        }
    }

    fn check_scheduler_request(
        &self,
        request: &SchedulerRequest,
        topic: &Destination,
    ) -> Result<(), AccessDenied> {
        let permission = match &request.action {
            SchedulerAction::Browse(reply_to) => {
                self.principal.check(Permission::Write, reply_to)?;
                Permission::Read
            }
            SchedulerAction::Remove(_) => Permission::Write,
            SchedulerAction::RemoveAll => Permission::Admin,
        };
        match &request.destination {
            Some(destination) => self.principal.check(permission, destination),
            // The request reaches the messages of every destination.
            None => self.principal.check(Permission::Admin, topic),
        }
    }

    /// No rule covers temporary destinations, so they would let a user without permissions make the
    /// broker hold consumers, schedules and messages.
    fn check_temporary_use(&self) -> Result<(), AccessDenied> {
        if self.principal.has_any_permission() {
            return Ok(());
        }
        Err(self
            .principal
            .denial("has no permissions, and so may not use temporary destinations"))
    }

    fn check_write(&self, destination: &Destination) -> Result<(), AccessDenied> {
        if self.principal.is_admin() {
            return Ok(());
        }
        let (version, mut last_written) = (self.principal.version(), self.last_written.lock());
        if !matches!(&*last_written, Some((checked, last)) if *checked == version && last == destination)
        {
            self.principal.check(Permission::Write, destination)?;
            if destination.is_temporary() {
                self.check_temporary_use()?;
            }
            *last_written = Some((version, destination.clone()));
        }
        Ok(())
    }

    /// Prefixes a shared subscription's name with the user name, so that other users cannot consume
    /// from, replace or delete the subscription.
    fn scope_to_user(&self, mut command: Command) -> Command {
        let name = match &mut command {
            Command::Unsubscribe {
                name,
                is_shared: true,
            } => name,
            Command::OpenSubscription(subscribe) => match &mut subscribe.kind {
                SubscriptionKind::Shared(name) | SubscriptionKind::SharedDurable(name) => name,
                SubscriptionKind::Unnamed | SubscriptionKind::Durable(_) => return command,
            },
            _ => return command,
        };
        *name = scoped_name(&self.principal, name);
        command
    }

    fn claim_temporary(&self, destination: &Destination) -> Result<(), AccessDenied> {
        if self
            .ownership
            .lock()
            .claim(destination.name(), self.principal.user())
        {
            return Ok(());
        }
        Err(self
            .principal
            .denial("may not use another user's temporary destination"))
    }

    /// Checks that the client may submit `command`. Records access denials and requests to delete a
    /// destination in the audit log.
    fn admit(&self, command: &Command) -> Result<(), ProviderError> {
        let (user, peer) = (&self.principal, self.peer);
        if let Err(denial) = self.check(command) {
            let denials = self.denials.fetch_add(1, Ordering::Relaxed) + 1;
            if denials <= MAX_LOGGED_DENIALS || denials.is_power_of_two() {
                tracing::warn!(target: "corriere::audit", %user, %peer, denials, "access denied: {denial}");
            }
            if let Command::Send(send) = command
                && let Some(transaction) = &send.transaction
            {
                // The provider never sees the denied send, and would commit the rest of the
                // transaction.
                let (transaction, reason) = (transaction.clone(), denial.to_string());
                let rollback_only = AcceptorCommand::SetRollbackOnly {
                    transaction,
                    reason,
                };
                self.inner.submit_oneway(Command::Acceptor(rollback_only));
            }
            return Err(denial.into());
        }

        if let Command::DeleteDestination { destination } = command {
            tracing::info!(target: "corriere::audit", %user, %peer, %destination, "deletion requested");
        }
        Ok(())
    }
}

impl ProviderConnection for AuthorizedConnection {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn submit(&self, command: Command) -> Receipt {
        self.forward(command, |it| self.inner.submit(it))
            .unwrap_or_else(|error| Receipt::ready(Err(error)))
    }

    fn submit_oneway(&self, command: Command) {
        // A denial has been logged, and the client expects no response.
        _ = self.forward(command, |it| self.inner.submit_oneway(it));
    }
}

impl Reauthorize for AuthorizedConnection {
    fn reauthorize(&self) {
        if self.principal.is_revoked() {
            self.eviction.notify_one();
        }
        self.inner
            .submit_oneway(Command::Acceptor(AcceptorCommand::Reauthorize(Arc::new(
                CurrentAccess(self.principal.clone()),
            ))));
    }
}

impl Drop for AuthorizedConnection {
    fn drop(&mut self) {
        self.principal.rules().remove_connection(self.key());
    }
}

fn check_read(principal: &Principal, destination: &Destination) -> Result<(), AccessDenied> {
    // The provider lets only the creating connection read from a temporary destination.
    if destination.is_temporary() {
        Ok(())
    } else {
        principal.check(Permission::Read, destination)
    }
}

#[derive(Debug)]
struct CurrentAccess(Principal);

impl AccessCheck for CurrentAccess {
    fn check_read(&self, destination: &Destination) -> Result<(), ProviderError> {
        // These consumers end with their connection. If the broker ended them first, a failover
        // client would not open them again after it has logged in with its new groups.
        if self.0.is_revoked() {
            return Ok(());
        }
        Ok(check_read(&self.0, destination)?)
    }

    fn check_write(&self, destination: &Destination) -> Result<(), ProviderError> {
        Ok(self.0.check(Permission::Write, destination)?)
    }
}
