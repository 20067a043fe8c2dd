//! Finds out how an existing queue was declared.
//!
//! AMQP cannot query that. But RabbitMQ refuses a declaration that differs, and names one setting
//! with its current value. Correcting the declaration until it is accepted reveals them all, and
//! changes nothing. Policies stay invisible.

use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};

use crate::message::as_text;

/// Whose arguments a queue has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Provider,
    /// The queue has other arguments, or the user may not declare it. It can have any delivery
    /// limit.
    Foreign,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A quorum queue counts returns, and delivers the returned messages first, in the order of
    /// their return.
    Quorum,
    Classic {
        /// Whether the queue may end with its last consumer.
        may_auto_delete: bool,
    },
    /// A stream keeps acknowledged messages, and starts each consumer at its end.
    Stream,
}

impl Kind {
    pub(crate) fn may_auto_delete(self) -> bool {
        matches!(
            self,
            Self::Classic {
                may_auto_delete: true
            }
        )
    }
}

/// What a receiver knows of its queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueSettings {
    pub(crate) origin: Origin,
    pub(crate) kind: Kind,
    /// Whether the queue has a single active consumer, or `None` if the queue's arguments could not
    /// be read.
    pub(crate) is_single_active: Option<bool>,
    pub(crate) delivery_limit: Option<u32>,
    /// Whether the queue's arguments name a dead-letter exchange, or `None` if they could not be
    /// read.
    pub(crate) has_dead_letter_exchange: Option<bool>,
}

impl QueueSettings {
    /// Describes a queue whose arguments have not been read. The provider declares no such queue
    /// with a single active consumer.
    pub(crate) fn unread(origin: Origin, kind: Kind) -> Self {
        let is_single_active = (origin == Origin::Provider).then_some(false);
        Self {
            origin,
            kind,
            is_single_active,
            delivery_limit: None,
            has_dead_letter_exchange: None,
        }
    }
}

/// A declaration that is corrected step by step until it equals that of the existing queue.
pub(crate) struct TrialDeclaration {
    pub(crate) options: QueueDeclareOptions,
    pub(crate) arguments: FieldTable,
    origin: Origin,
}

impl TrialDeclaration {
    pub(crate) fn new(own_arguments: FieldTable) -> Self {
        Self {
            options: QueueDeclareOptions::durable(),
            arguments: own_arguments,
            origin: Origin::Provider,
        }
    }

    /// Adopts the setting that `refusal` names. Returns `false` if it names none.
    pub(crate) fn correct(&mut self, refusal: &str) -> bool {
        let Some((name, current)) = parse_refusal(refusal) else {
            return false;
        };
        self.origin = Origin::Foreign;
        match (name, current) {
            ("durable", _) => self.options.durable = false,
            ("auto_delete", _) => self.options.auto_delete = true,
            (_, Some(value)) => {
                self.arguments.insert(name.into(), value);
            }
            (_, None) => {
                let mut arguments = self.arguments.inner().clone();
                arguments.remove(name);
                self.arguments = arguments.into();
            }
        }
        true
    }

    /// Returns the settings of a queue that has accepted the declaration.
    pub(crate) fn confirm(&self) -> QueueSettings {
        let argument = |name: &str| self.arguments.inner().get(name);
        let kind = match argument("x-queue-type").and_then(as_text) {
            Some("quorum") => Kind::Quorum,
            Some("stream") => Kind::Stream,
            _ => Kind::Classic {
                may_auto_delete: self.options.auto_delete,
            },
        };
        let limit = match argument("x-delivery-limit") {
            Some(AMQPValue::LongInt(limit)) => Some(i64::from(*limit)),
            Some(AMQPValue::LongLongInt(limit)) => Some(*limit),
            _ => None,
        };
        QueueSettings {
            origin: self.origin,
            kind,
            is_single_active: Some(
                argument("x-single-active-consumer") == Some(&AMQPValue::Boolean(true)),
            ),
            // A negative limit means that there is no limit.
            delivery_limit: limit.map(|limit| u32::try_from(limit).unwrap_or(u32::MAX)),
            has_dead_letter_exchange: Some(argument("x-dead-letter-exchange").is_some()),
        }
    }
}

/// Parses `inequivalent arg 'NAME' … but current is`, followed by `none`, `'VALUE'` or
/// `the value 'VALUE' of type 'TYPE'`.
fn parse_refusal(text: &str) -> Option<(&str, Option<AMQPValue>)> {
    let (name, rest) = text.split_once("inequivalent arg '")?.1.split_once('\'')?;
    let (_, current) = rest.rsplit_once(" but current is ")?;
    if current == "none" {
        return Some((name, None));
    }
    let (value, type_name) = current.split_once('\'')?.1.split_once('\'')?;
    let value = match (value.parse::<i64>(), value.parse::<bool>()) {
        _ if type_name.contains("longstr") => AMQPValue::LongString(value.into()),
        (Ok(number), _) => AMQPValue::LongLongInt(number),
        (_, Ok(flag)) => AMQPValue::Boolean(flag),
        _ => AMQPValue::LongString(value.into()),
    };
    Some((name, Some(value)))
}
