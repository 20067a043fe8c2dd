//! The options of one message, which are the same for a template's send, a reply and a saga's send.

use std::borrow::Cow;
use std::sync::Arc;

use corriere_core::internal::{ConnectionFactoryInternals, DestinationRoutingInternals, MessageInternals};
use corriere_core::{
    ConnectionFactory, Destination, JmsError, Message, MessageError, Priority, Schedule, SendOptions, Value,
};

use super::destination::{DestinationRef, DestinationResolver};
use super::error::TemplateError;
use crate::internal::DestinationRefInternals;

/// The settings that the methods of [`send_option_methods!`](crate::send_option_methods) have set. Nothing is validated
/// before the send.
#[derive(Clone, Debug, Default)]
pub struct SendSettings<'a> {
    /// The quality of service.
    pub options: SendOptions,
    /// The level that overrides the priority in `options`.
    pub priority: Option<u8>,
    /// The properties, in the order of the calls.
    pub properties: Vec<(Cow<'a, str>, Value)>,
    /// When the message is delivered.
    pub schedule: Option<Box<Schedule>>,
    /// The key that replaces the one in the name of an exchange.
    pub routing_key: Option<Box<str>>,
    /// The message's `JMSCorrelationID`.
    pub correlation_id: Option<Arc<str>>,
    /// The message's `JMSType`.
    pub message_type: Option<Arc<str>>,
    /// The message's `JMSReplyTo`.
    pub reply_to: Option<DestinationRef>,
}

impl SendSettings<'_> {
    /// Returns the options with the priority.
    ///
    /// # Errors
    /// Fails if the priority is above 9.
    pub fn send_options(&self) -> Result<SendOptions, MessageError> {
        let mut options = self.options.clone();
        if let Some(level) = self.priority {
            options.priority = Some(Priority::new(level)?);
        }
        Ok(options)
    }

    /// Returns `destination` with the routing key.
    ///
    /// # Errors
    /// Fails if the key is invalid, or if the destination is no exchange.
    pub fn route<'d>(&self, destination: Cow<'d, Destination>) -> Result<Cow<'d, Destination>, JmsError> {
        match &self.routing_key {
            Some(key) => Ok(Cow::Owned(destination.with_routing_key(key)?)),
            None => Ok(destination),
        }
    }

    /// Sets the properties, the schedule and the headers that need no resolver. If JMS would refuse a property, returns
    /// the reason, which is an error only on a broker that restricts the names.
    ///
    /// # Errors
    /// Fails if no broker would accept a property.
    pub fn write_to(&self, message: &mut Message) -> Result<Option<MessageError>, MessageError> {
        let mut non_jms_property = None;
        for (name, value) in &self.properties {
            if let Err(error) = message.set_property(name, value.clone()) {
                message.set_header(name, value.clone())?;
                non_jms_property.get_or_insert(error);
            }
        }
        if let Some(schedule) = &self.schedule {
            schedule.apply_to(message);
        }
        if let Some(id) = &self.correlation_id {
            message.headers_mut().correlation_id = Some(Arc::clone(id));
        }
        if let Some(message_type) = &self.message_type {
            message.headers_mut().message_type = Some(Arc::clone(message_type));
        }
        Ok(non_jms_property)
    }

    /// Sets `JMSReplyTo`.
    ///
    /// # Errors
    /// Fails if the destination cannot be resolved.
    pub fn write_reply_to(
        &self,
        message: &mut Message,
        resolver: &dyn DestinationResolver,
    ) -> Result<(), TemplateError> {
        if let Some(target) = &self.reply_to {
            message.headers_mut().reply_to = Some(target.resolve(resolver)?);
        }
        Ok(())
    }

    /// Sets all properties and headers of a message that will be sent through `factory`.
    ///
    /// # Errors
    /// Fails if the broker would refuse a property, or if `reply_to` cannot be resolved.
    pub fn apply_to(
        &self,
        message: &mut Message,
        factory: &ConnectionFactory,
        resolver: &dyn DestinationResolver,
    ) -> Result<(), TemplateError> {
        if let Some(error) = self.write_to(message)?
            && factory.profile().restricts_property_names
        {
            return Err(error.into());
        }
        self.write_reply_to(message, resolver)
    }
}

/// Defines the option methods of a builder that has the field `settings: SendSettings<$name>`. Unlike a trait's methods,
/// they need no import.
#[macro_export]
macro_rules! send_option_methods {
    ($name:lifetime) => {
        /// Sets whether the message survives a broker restart.
        pub fn delivery_mode(mut self, mode: ::corriere_core::DeliveryMode) -> Self {
            self.settings.options.delivery_mode = Some(mode);
            self
        }

        /// Sets the priority, from 0 (lowest) to 9 (highest).
        pub fn priority(mut self, level: u8) -> Self {
            self.settings.priority = Some(level);
            self
        }

        /// Sets the time until the message expires. Zero means no expiry.
        pub fn time_to_live(mut self, time_to_live: ::std::time::Duration) -> Self {
            self.settings.options.time_to_live = Some(time_to_live);
            self
        }

        /// Sets a property of the message. On Corriere and ActiveMQ, the name must be a JMS identifier. On the other brokers,
        /// it can be any header's name, such as `X-Request-ID`, and the value can be bytes.
        pub fn property(
            mut self,
            name: impl Into<::std::borrow::Cow<$name, str>>,
            value: impl Into<::corriere_core::Value>,
        ) -> Self {
            self.settings.properties.push((name.into(), value.into()));
            self
        }

        /// Sets the message group (`JMSXGroupID`). A queue delivers each group to one consumer at a time, in order.
        pub fn group(self, id: impl AsRef<str>) -> Self {
            self.property(::corriere_core::message::GROUP_ID, id.as_ref())
        }

        /// Sets the key of a Kafka record, which can be any bytes. It is the message's [group](Self::group) on every broker.
        pub fn key(self, key: impl AsRef<[u8]>) -> Self {
            self.group(::corriere_core::message::group_of_key(key.as_ref()))
        }

        /// Marks the message as the last of its [group](Self::group). Once the message is acknowledged, the
        /// broker unassigns the group from its consumer.
        pub fn close_group(self) -> Self {
            self.property(::corriere_core::message::GROUP_SEQUENCE, -1)
        }

        /// Makes the broker deliver the message after `delay`. This is short for `Schedule::after`.
        pub fn delay(self, delay: ::std::time::Duration) -> Self {
            self.schedule(::corriere_core::Schedule::after(delay))
        }

        /// Makes the broker deliver the message according to `schedule`, which overrides a configured delivery
        /// delay. An invalid schedule fails the send. To stop the deliveries, see
        /// `JmsTemplate::cancel_scheduled`.
        pub fn schedule(mut self, schedule: ::corriere_core::Schedule) -> Self {
            self.settings.schedule = Some(Box::new(schedule));
            self.settings.options.delivery_delay = Some(::std::time::Duration::ZERO);
            self.settings.options.synchronous = Some(true);
            self
        }

        /// Sets an id of 1 to 512 bytes that makes the send safe to repeat. If the destination has recently received
        /// the same id, the send succeeds but the broker drops the message. Kafka, RabbitMQ and ActiveMQ Classic
        /// refuse the send.
        pub fn duplicate_id(self, id: impl AsRef<str>) -> Self {
            self.property(::corriere_core::message::DUPLICATE_ID, id.as_ref())
        }

        /// Makes the message replace the one with the same `key` that still waits in the queue, whether either is delayed or
        /// not. A message that a consumer already has is not replaced. With a [delay](Self::delay), this debounces a job.
        ///
        /// The send fails unless the key has 1 to 512 bytes, the destination is an ordinary queue, and the broker is Corriere
        /// or PostgreSQL.
        pub fn replace_key(self, key: impl AsRef<str>) -> Self {
            self.property(::corriere_core::message::REPLACE_KEY, key.as_ref())
        }

        /// Replaces the routing key of a RabbitMQ exchange, which is a topic named `EXCHANGE/KEY` or `EXCHANGE/`. The send
        /// fails for any other destination, or unless the key would be valid in a topic's name.
        pub fn routing_key(mut self, key: impl AsRef<str>) -> Self {
            self.settings.routing_key = Some(key.as_ref().into());
            self
        }

        /// Sets the correlation id.
        pub fn correlation_id(mut self, id: impl AsRef<str>) -> Self {
            self.settings.correlation_id = Some(id.as_ref().into());
            self
        }

        /// Sets the `JMSType` header.
        pub fn message_type(mut self, message_type: impl AsRef<str>) -> Self {
            self.settings.message_type = Some(message_type.as_ref().into());
            self
        }

        /// Sets the destination for replies (`JMSReplyTo`).
        pub fn reply_to(mut self, destination: impl Into<$crate::DestinationRef>) -> Self {
            self.settings.reply_to = Some(destination.into());
            self
        }
    };
}
