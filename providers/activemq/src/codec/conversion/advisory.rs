//! Converts between an [`Advisory`] and the OpenWire command that ActiveMQ attaches to an advisory
//! message.

use std::sync::Arc;

use corriere_core::advisory::{
    Advisory, AdvisoryTopic, ConnectionDetails, ConsumerDetails, TOPIC_PREFIX,
};
use corriere_core::internal::{ConnectionDetailsInternals, ConsumerDetailsInternals};
use corriere_core::{Destination, Properties};

use crate::codec::Structure;
use crate::codec::structures::{self as wire, DestinationOperation};

/// Returns the advisory that `message` carries, if any. `properties` are the message's decoded
/// properties.
pub(super) fn read(message: &wire::Message, properties: &Properties) -> Option<Advisory> {
    let topic = &message
        .destination
        .as_ref()
        .filter(|it| it.physical_name.starts_with(TOPIC_PREFIX))?
        .physical_name;
    let to_core = |destination: Option<&wire::Destination>| destination?.to_core().ok();
    let id_of = |original: &wire::Message| original.message_id.as_ref().map(ToString::to_string);
    Some(
        match (AdvisoryTopic::parse(topic), &message.data_structure) {
            (Some((AdvisoryTopic::Full, destination)), _) => Advisory::Full {
                destination,
                limit: properties.read("usageName").ok()??,
            },
            (Some((AdvisoryTopic::Expired, destination)), Some(Structure::Message(original))) => {
                Advisory::Expired {
                    destination,
                    message_id: id_of(original),
                }
            }
            (
                Some((AdvisoryTopic::DeadLettered, destination)),
                Some(Structure::Message(original)),
            ) => Advisory::DeadLettered {
                destination,
                message_id: id_of(original),
            },
            (Some((AdvisoryTopic::SlowConsumer, _)), Some(Structure::ConsumerInfo(info))) => {
                Advisory::SlowConsumer(read_consumer(info)?)
            }
            (Some((AdvisoryTopic::Consumer, _)), Some(Structure::ConsumerInfo(info))) => {
                Advisory::ConsumerOpened(read_consumer(info)?)
            }
            (_, Some(Structure::RemoveSubscriptionInfo(info))) => Advisory::SubscriptionDeleted {
                client_id: info.client_id.clone().unwrap_or_default(),
                name: info.subscription_name.clone()?,
            },
            (Some((AdvisoryTopic::Producer, _)), Some(Structure::ProducerInfo(info))) => {
                Advisory::ProducerOpened {
                    id: info.producer_id.to_string().into(),
                    destination: to_core(info.destination.as_ref())?,
                }
            }
            (_, Some(Structure::ConnectionInfo(info))) => {
                let mut details = ConnectionDetails::new(Arc::clone(&info.connection_id.value));
                details.client_id = info.client_id.clone();
                details.user = info.user_name.clone();
                details.address = info.client_ip.clone();
                Advisory::ConnectionOpened(details)
            }
            (_, Some(Structure::DestinationInfo(info))) => match info.operation_type {
                DestinationOperation::Add => {
                    Advisory::DestinationCreated(to_core(info.destination.as_ref())?)
                }
                DestinationOperation::Remove => {
                    Advisory::DestinationDeleted(to_core(info.destination.as_ref())?)
                }
            },
            (_, Some(Structure::RemoveInfo(info))) => match info.object_id.as_ref()? {
                Structure::ConnectionId(id) => Advisory::ConnectionClosed {
                    id: id.to_string().into(),
                },
                Structure::ConsumerId(id) => Advisory::ConsumerClosed {
                    id: id.to_string().into(),
                },
                Structure::ProducerId(id) => Advisory::ProducerClosed {
                    id: id.to_string().into(),
                },
                _ => return None,
            },
            _ => return None,
        },
    )
}

fn read_consumer(info: &wire::ConsumerInfo) -> Option<ConsumerDetails> {
    let mut details = ConsumerDetails::new(
        info.consumer_id.to_string().into(),
        Arc::clone(&info.consumer_id.connection_id),
        info.destination.as_ref()?.to_core().ok()?,
    );
    details.selector = info
        .selector
        .clone()
        .filter(|selector| !selector.is_empty());
    details.client_id = info.client_id.clone();
    details.subscription_name = info
        .subscription_name
        .clone()
        .filter(|name| !name.is_empty());
    details.priority = info.priority;
    details.is_browser = info.browser;
    details.is_network = info.network_subscription;
    Some(details)
}

/// Converts `advisory` to the structure that Java applications read with
/// `ActiveMQMessage.getDataStructure()`.
pub(super) fn write(advisory: Advisory) -> Option<Structure> {
    let removal = |id: Structure| {
        wire::RemoveInfo {
            object_id: Some(id),
            ..Default::default()
        }
        .into()
    };
    Some(match advisory {
        Advisory::ConnectionOpened(connection) => Structure::from(wire::ConnectionInfo {
            connection_id: wire::ConnectionId {
                value: connection.id,
            },
            client_id: connection.client_id,
            user_name: connection.user,
            client_ip: connection.address,
            ..Default::default()
        }),
        Advisory::ConnectionClosed { id } => removal(wire::ConnectionId { value: id }.into()),
        Advisory::DestinationCreated(destination) => {
            destination_info(&destination, DestinationOperation::Add)
        }
        Advisory::DestinationDeleted(destination) => {
            destination_info(&destination, DestinationOperation::Remove)
        }
        Advisory::ConsumerOpened(consumer) | Advisory::SlowConsumer(consumer) => {
            Structure::from(wire::ConsumerInfo {
                consumer_id: consumer_id(&consumer.id)?,
                destination: Some((&consumer.destination).into()),
                selector: consumer.selector,
                client_id: consumer.client_id,
                subscription_name: consumer.subscription_name,
                priority: consumer.priority,
                browser: consumer.is_browser,
                network_subscription: consumer.is_network,
                ..Default::default()
            })
        }
        Advisory::ConsumerClosed { id } => removal(consumer_id(&id)?.into()),
        Advisory::SubscriptionDeleted { client_id, name } => {
            Structure::from(wire::RemoveSubscriptionInfo {
                client_id: Some(client_id),
                subscription_name: Some(name),
                ..Default::default()
            })
        }
        Advisory::ProducerOpened { id, destination } => Structure::from(wire::ProducerInfo {
            producer_id: id.parse().ok()?,
            destination: Some((&destination).into()),
            ..Default::default()
        }),
        Advisory::ProducerClosed { id } => removal(id.parse::<wire::ProducerId>().ok()?.into()),
        Advisory::Expired {
            destination,
            message_id,
        }
        | Advisory::DeadLettered {
            destination,
            message_id,
        } => Structure::from(wire::Message {
            destination: Some((&destination).into()),
            message_id: message_id.map(|id| {
                id.parse().unwrap_or_else(|_| wire::MessageId {
                    text_view: Some(id.into()),
                    producer_id: Some(wire::ProducerId::default()),
                    ..Default::default()
                })
            }),
            ..Default::default()
        }),
        _ => return None,
    })
}

/// Builds the structure that announces the creation or deletion of `destination`.
pub fn destination_info(
    destination: &Destination,
    operation_type: DestinationOperation,
) -> Structure {
    let destination = wire::Destination::from(destination);
    let connection_id = destination.owner().map(|owner| wire::ConnectionId {
        value: owner.into(),
    });
    wire::DestinationInfo {
        connection_id,
        destination: Some(destination),
        operation_type,
        ..Default::default()
    }
    .into()
}

fn consumer_id(text: &str) -> Option<wire::ConsumerId> {
    // Consumer ids and producer ids have the same string form.
    let wire::ProducerId {
        connection_id,
        session_id,
        value,
    } = text.parse().ok()?;
    Some(wire::ConsumerId {
        connection_id,
        session_id,
        value,
    })
}
