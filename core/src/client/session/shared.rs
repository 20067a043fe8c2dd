//! Shared topic subscriptions.

use super::Session;
use super::subscribe::{ConsumerOptions, check_name};
use crate::client::Consumer;
use crate::destination::Destination;
use crate::error::JmsError;
use crate::provider::{Capability, Command, SubscriptionKind};

impl Session {
    /// Creates a consumer on the shared subscription `name`. Cancel safe.
    ///
    /// Each message of the topic goes to one of the subscription's consumers, which may belong to
    /// different connections. The name is not scoped to the client id. The broker deletes the
    /// subscription and its messages when the last consumer has closed and settled its deliveries.
    ///
    /// # Errors
    /// - [`JmsError::IllegalState`] if the session is closed, or `name` is empty, exceeds 1,024
    ///   bytes or contains a control character.
    /// - [`JmsError::Unsupported`] if the provider does not support shared subscriptions.
    /// - [`JmsError::Provider`] if `topic` is a queue or temporary topic, or if the subscription
    ///   has a consumer with a different topic or selector.
    pub async fn create_shared_consumer(
        &self,
        topic: &Destination,
        name: &str,
    ) -> Result<Consumer, JmsError> {
        self.create_shared_consumer_with(topic, name, &ConsumerOptions::default())
            .await
    }

    /// Creates a consumer on a shared subscription with the given options.
    ///
    /// # Errors
    /// Fails if `options.no_local` is set. See also [`Session::create_shared_consumer`].
    pub async fn create_shared_consumer_with(
        &self,
        topic: &Destination,
        name: &str,
        options: &ConsumerOptions,
    ) -> Result<Consumer, JmsError> {
        const OPERATION: &str = "create_shared_consumer";
        self.check_shared(OPERATION, name)?;
        self.open_consumer(
            OPERATION,
            topic,
            SubscriptionKind::Shared(name.into()),
            options,
        )
        .await
    }

    /// Creates a consumer on the shared durable subscription `name`. No client id is needed.
    ///
    /// The subscription retains messages while it has no consumers, until
    /// [`Session::unsubscribe_shared`] deletes it. If it has no consumers, subscribing with a
    /// different topic or selector replaces the subscription and discards its messages.
    ///
    /// Dropping the future closes the consumer but may leave the subscription in place.
    ///
    /// # Errors
    /// See [`Session::create_shared_consumer`].
    pub async fn create_shared_durable_consumer(
        &self,
        topic: &Destination,
        name: &str,
    ) -> Result<Consumer, JmsError> {
        self.create_shared_durable_consumer_with(topic, name, &ConsumerOptions::default())
            .await
    }

    /// Creates a consumer on a shared durable subscription with the given options.
    ///
    /// # Errors
    /// Fails if `options.no_local` is set. See also [`Session::create_shared_consumer`].
    pub async fn create_shared_durable_consumer_with(
        &self,
        topic: &Destination,
        name: &str,
        options: &ConsumerOptions,
    ) -> Result<Consumer, JmsError> {
        const OPERATION: &str = "create_shared_durable_consumer";
        self.check_shared(OPERATION, name)?;
        self.open_consumer(
            OPERATION,
            topic,
            SubscriptionKind::SharedDurable(name.into()),
            options,
        )
        .await
    }

    /// Deletes the shared durable subscription `name` and discards its pending messages.
    ///
    /// Dropping the future after its first poll does not cancel the deletion.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Session::unsubscribe`], except that no client id is needed.
    pub async fn unsubscribe_shared(&self, name: &str) -> Result<(), JmsError> {
        const OPERATION: &str = "unsubscribe_shared";
        self.check_shared(OPERATION, name)?;
        let unsubscribed = self.inner.connection.submit(Command::Unsubscribe {
            name: name.into(),
            is_shared: true,
        });
        unsubscribed
            .await
            .map(drop)
            .map_err(|error| JmsError::from_provider(OPERATION, error))
    }

    fn check_shared(&self, operation: &'static str, name: &str) -> Result<(), JmsError> {
        self.inner.check_open(operation)?;
        self.check_supported(Capability::SharedSubscriptions)?;
        check_name(operation, name)
    }
}
