//! Ensures that `JMSXUserID` holds only user names that the broker has verified.

use std::sync::Arc;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::{
    AcceptorCommand, Capabilities, Command, MailboxCommand, ProviderConnection, Receipt,
};
use corriere_core::quota::Charge;
use corriere_core::{Message, Value};

pub(crate) const USER_ID: &str = "JMSXUserID";

/// Sets a message's `JMSXUserID` to the verified `user`, or removes the property if the sender is
/// anonymous.
pub fn set_user_id(message: &mut Message, user: Option<&Arc<str>>) {
    let properties = message.properties_mut_unchecked();
    match user {
        Some(user) => properties.set_unchecked(USER_ID, Value::String(Arc::clone(user))),
        None => drop(properties.remove(USER_ID)),
    }
}

/// A provider connection that applies [`set_user_id`] to every message that it sends.
#[derive(Debug)]
pub(crate) struct UserIdConnection {
    pub(crate) inner: Arc<dyn ProviderConnection>,
    pub(crate) user: Option<Arc<str>>,
    /// Counts the connection towards its user's quota.
    pub(crate) _charge: Option<Charge>,
}

impl UserIdConnection {
    fn stamp(&self, command: &mut Command) {
        if let Command::Send(send) = command
            && (self.user.is_some() || send.message.properties().get(USER_ID).is_some())
        {
            set_user_id(Arc::make_mut(&mut send.message), self.user.as_ref());
        } else if let Command::Acceptor(AcceptorCommand::Mailbox(command)) = command
            && let MailboxCommand::Open(open) = &mut **command
            && let Some(will) = &mut open.will
        {
            set_user_id(Arc::make_mut(will), self.user.as_ref());
        }
    }
}

impl ProviderConnection for UserIdConnection {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn submit(&self, mut command: Command) -> Receipt {
        self.stamp(&mut command);
        self.inner.submit(command)
    }

    fn submit_oneway(&self, mut command: Command) {
        self.stamp(&mut command);
        self.inner.submit_oneway(command);
    }
}
