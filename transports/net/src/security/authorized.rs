//! Wraps a provider connection to check permissions on every command, regardless of the wire protocol.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use corriere_core::provider::{Capabilities, Command, ProviderConnection, ProviderError, Receipt};
use corriere_core::{DeliveryMode, Destination, Message, TransactionId};
use parking_lot::Mutex;

use super::ownership::Ownership;
use super::principal::{AccessDenied, Permission, Principal};

/// Number of access denials to log per connection before rate limiting starts. Beyond this number, a denial
/// is logged only when the running total is a power of two.
const MAX_LOGGED_DENIALS: u64 = 16;

/// A provider connection wrapper that rejects a command if the client lacks the required permission.
#[derive(Debug)]
pub(super) struct AuthorizedConnection {
    inner: Arc<dyn ProviderConnection>,
    principal: Principal,
    peer: SocketAddr,
    may_create_temporary: bool,
    ownership: Arc<Mutex<Ownership>>,
    /// Open transactions that are rollback-only because one of their sends was denied. This wrapper must
    /// track them because the provider never sees a denied send and would otherwise commit the rest of the
    /// transaction.
    rollback_only: Mutex<HashMap<TransactionId, AccessDenied>>,
    denials: AtomicU64,
}

impl AuthorizedConnection {
    pub(super) fn new(
        inner: Arc<dyn ProviderConnection>,
        principal: Principal,
        peer: SocketAddr,
        may_create_temporary: bool,
        ownership: Arc<Mutex<Ownership>>,
    ) -> Self {
        Self {
            inner,
            principal,
            peer,
            may_create_temporary,
            ownership,
            rollback_only: Mutex::default(),
            denials: AtomicU64::new(0),
        }
    }

    fn check(&self, command: &Command) -> Result<(), AccessDenied> {
        match command {
            Command::Send(send) => self.check_send(&send.message),
            Command::OpenProducer { destination: Some(destination), .. } => {
                self.principal.check(Permission::Write, destination)
            }
            Command::OpenSubscription(subscribe) => self.check_read(&subscribe.destination),
            Command::Browse { destination, .. } => self.check_read(destination),
            Command::DeleteDestination { destination } => {
                self.principal.check(Permission::Admin, destination)
            }
            Command::CreateTemporary { destination } if self.may_create_temporary => {
                self.claim("temporary destination", destination.name())
            }
            Command::CreateTemporary { .. } => Err(self
                .principal
                .denial("may not create temporary destinations (`broker.temporary_destination_groups`)")),
            // These commands affect only resources of this connection or of its client id.
            Command::OpenSession { .. }
            | Command::CloseSession { .. }
            | Command::OpenProducer { destination: None, .. }
            | Command::CloseProducer { .. }
            | Command::CloseSubscription { .. }
            | Command::AbortSubscription { .. }
            | Command::Acknowledge(_)
            | Command::MarkDelivered { .. }
            | Command::MarkWritten { .. }
            | Command::GrantCredit { .. }
            | Command::Drain { .. }
            | Command::SetPrefetch { .. }
            | Command::Begin { transaction: TransactionId::Local(_) }
            | Command::Commit { transaction: TransactionId::Local(_), .. }
            | Command::Rollback { transaction: TransactionId::Local(_), .. }
            | Command::DeleteTemporary { .. }
            | Command::Unsubscribe { .. }
            | Command::WatchEvents
            | Command::Close => Ok(()),
            // XA commands can complete the transactions of other users. Commands that are added to the SPI
            // later are also restricted until they are listed above.
            _ if self.principal.is_admin() => Ok(()),
            _ => Err(self.principal.denial("must be in the group `admins` for this operation")),
        }
    }

    fn check_send(&self, message: &Message) -> Result<(), AccessDenied> {
        let headers = message.headers();
        let Some(destination) = &headers.destination else {
            return Err(self.principal.denial("sent a message without a destination"));
        };
        self.principal.check(Permission::Write, destination)?;
        match &headers.message_id {
            // The broker deduplicates only persistent messages.
            Some(id) if headers.delivery_mode == DeliveryMode::Persistent => {
                self.claim("producer id", &id.producer)
            }
            _ => Ok(()),
        }
    }

    fn check_read(&self, destination: &Destination) -> Result<(), AccessDenied> {
        // The provider lets only the creating connection read from a temporary destination.
        if destination.is_temporary() { Ok(()) } else { self.principal.check(Permission::Read, destination) }
    }

    fn claim(&self, kind: &str, name: &str) -> Result<(), AccessDenied> {
        if self.ownership.lock().claim(name, self.principal.user()) {
            return Ok(());
        }
        Err(self.principal.denial(format_args!("may not use another user's {kind}")))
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
                self.rollback_only.lock().insert(transaction.clone(), denial.clone());
            }
            return Err(denial.into());
        }
        match command {
            Command::Commit { transaction, .. } | Command::Prepare { transaction } => {
                let Some(denial) = self.rollback_only.lock().remove(transaction) else { return Ok(()) };
                self.inner.submit_oneway(Command::Rollback { transaction: transaction.clone(), cause: None });
                return Err(ProviderError::RolledBack {
                    transaction: transaction.to_string(),
                    reason: denial.to_string(),
                });
            }
            Command::Rollback { transaction, .. } => {
                self.rollback_only.lock().remove(transaction);
            }
            Command::DeleteDestination { destination } => {
                tracing::info!(target: "corriere::audit", %user, %peer, %destination, "deletion requested");
            }
            _ => {}
        }
        Ok(())
    }
}

impl ProviderConnection for AuthorizedConnection {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn submit(&self, command: Command) -> Receipt {
        match self.admit(&command) {
            Ok(()) => self.inner.submit(command),
            Err(error) => Receipt::ready(Err(error)),
        }
    }

    fn submit_oneway(&self, command: Command) {
        if self.admit(&command).is_ok() {
            self.inner.submit_oneway(command);
        }
    }
}
