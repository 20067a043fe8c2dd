//! The options for sending one message. Templates, listener replies and sagas all offer these same
//! options.

use std::borrow::Cow;
use std::sync::Arc;

use corriere_core::internal::{
    ConnectionFactoryInternals, DestinationRoutingInternals, MessageInternals,
};
use corriere_core::{
    ConnectionFactory, Destination, JmsError, Message, MessageError, Priority, Schedule,
    SendOptions, Value,
};

use super::destination::{DestinationRef, DestinationResolver};
use super::error::TemplateError;
use crate::internal::DestinationRefInternals;

/// The settings collected by the builder methods that
/// [`send_option_methods!`](crate::send_option_methods) defines.
///
/// The settings are not validated until the message is sent.
#[derive(Clone, Debug, Default)]
pub struct SendSettings<'a> {
    /// The delivery options, such as the delivery mode and the time to live.
    pub options: SendOptions,
    /// The priority level, which overrides the priority in `options`.
    pub priority: Option<u8>,
    /// The message properties, in the order in which they were set.
    pub properties: Vec<(Cow<'a, str>, Value)>,
    /// When the message is delivered.
    pub schedule: Option<Box<Schedule>>,
    /// The RabbitMQ routing key, which replaces the key in a destination named `EXCHANGE/KEY`.
    pub routing_key: Option<Box<str>>,
    /// The message's `JMSCorrelationID`.
    pub correlation_id: Option<Arc<str>>,
    /// The message's `JMSType`.
    pub message_type: Option<Arc<str>>,
    /// The message's `JMSReplyTo`.
    pub reply_to: Option<DestinationRef>,
}

impl SendSettings<'_> {
    /// Returns the send options, with the `priority` field applied if it is set.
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

    /// Returns `destination`, with its routing key replaced if `routing_key` is set.
    ///
    /// # Errors
    /// Fails if the routing key is invalid, or if the destination is not an exchange.
    pub fn route<'d>(
        &self,
        destination: Cow<'d, Destination>,
    ) -> Result<Cow<'d, Destination>, JmsError> {
        match &self.routing_key {
            Some(key) => Ok(Cow::Owned(destination.with_routing_key(key)?)),
            None => Ok(destination),
        }
    }

    /// Writes the properties, the schedule and the headers to `message`, except for `JMSReplyTo`,
    /// which needs a resolver.
    ///
    /// If a property breaks the rules of JMS, it is written anyway, and the method returns
    /// `Ok(Some(reason))`. The caller treats this as an error only if the broker restricts property
    /// names.
    ///
    /// # Errors
    /// Fails if a property is invalid on every broker.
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

/// Defines the methods that set send options on a builder.
///
/// The builder must have the field `settings: SendSettings<$name>`. This is a macro rather than a
/// trait, so that users can call the methods without an import.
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

        /// Sets a property of the message, which is a custom header.
        ///
        /// On the Corriere broker and ActiveMQ, the name must be a JMS identifier, such as
        /// `request_id`. The other brokers accept any header name, such as `X-Request-ID`, and also
        /// accept bytes as the value.
        pub fn property(
            mut self,
            name: impl Into<::std::borrow::Cow<$name, str>>,
            value: impl Into<::corriere_core::Value>,
        ) -> Self {
            self.settings.properties.push((name.into(), value.into()));
            self
        }

        /// Sets the message group (`JMSXGroupID`).
        ///
        /// A queue delivers the messages of a group in order, and to one consumer at a time.
        pub fn group(self, id: impl AsRef<str>) -> Self {
            self.property(::corriere_core::message::GROUP_ID, id.as_ref())
        }

        /// Sets the key of a Kafka record, which can be any bytes.
        ///
        /// On every broker, the key serves as the message's [group](Self::group).
        pub fn key(self, key: impl AsRef<[u8]>) -> Self {
            self.group(::corriere_core::message::group_of_key(key.as_ref()))
        }

        /// Marks the message as the last of its [group](Self::group). Once the message is
        /// acknowledged, the broker unassigns the group from its consumer.
        pub fn close_group(self) -> Self {
            self.property(::corriere_core::message::GROUP_SEQUENCE, -1)
        }

        /// Makes the broker deliver the message after `delay`. This is shorthand for
        /// `Schedule::after`.
        pub fn delay(self, delay: ::std::time::Duration) -> Self {
            self.schedule(::corriere_core::Schedule::after(delay))
        }

        /// Makes the broker deliver the message according to `schedule`.
        ///
        /// The schedule overrides a configured delivery delay. The send fails if the schedule is
        /// invalid. To stop the deliveries, call `JmsTemplate::cancel_scheduled`.
        pub fn schedule(mut self, schedule: ::corriere_core::Schedule) -> Self {
            self.settings.schedule = Some(Box::new(schedule));
            self.settings.options.delivery_delay = Some(::std::time::Duration::ZERO);
            self.settings.options.synchronous = Some(true);
            self
        }

        /// Sets a deduplication id, which makes the send safe to repeat.
        ///
        /// The id must be 1 to 512 bytes long. If the destination has recently received a message
        /// with the same id, the send succeeds but the broker drops the new message.
        ///
        /// On Kafka, RabbitMQ and ActiveMQ Classic, a send with a deduplication id fails.
        pub fn duplicate_id(self, id: impl AsRef<str>) -> Self {
            self.property(::corriere_core::message::DUPLICATE_ID, id.as_ref())
        }

        /// Makes this message replace an earlier message that has the same `key` and is still
        /// waiting in the queue.
        ///
        /// It does not matter whether either message is delayed. A message that a consumer already
        /// has is not replaced. To debounce a job, combine the key with a [delay](Self::delay).
        ///
        /// The send fails unless all of these conditions are met:
        ///
        /// - The key is 1 to 512 bytes long.
        /// - The destination is an ordinary queue.
        /// - The broker is Corriere or PostgreSQL.
        pub fn replace_key(self, key: impl AsRef<str>) -> Self {
            self.property(::corriere_core::message::REPLACE_KEY, key.as_ref())
        }

        /// Sets the routing key for a send to a RabbitMQ exchange.
        ///
        /// An exchange is addressed as a topic named `EXCHANGE/KEY` or `EXCHANGE/`, and this method
        /// replaces the `KEY` part. The send fails for any other destination. It also fails if
        /// `key` would not be valid in a topic's name.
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
