//! Handles AMQP `attach` frames, which open sender and receiver links.

use std::sync::Arc;

use corriere_broker_net::Upstream;
use corriere_core::internal::DestinationInternals;
use corriere_core::provider::{Command, Credit, Cursor, Subscribe, SubscriptionOptions};
use corriere_core::{Destination, DestinationKind, ProducerId, SubscriptionId};
use fe2o3_amqp_types::definitions::{ReceiverSettleMode, Role};
use fe2o3_amqp_types::messaging::{DistributionMode, Source, TargetArchetype, TerminusDurability};
use fe2o3_amqp_types::performatives::Attach;
use fe2o3_amqp_types::transaction::TxnCapability::{
    LocalTransactions, MultiSsnsPerTxn, MultiTxnsPerSsn,
};
use serde_amqp::primitives::Array;

use crate::address;
use crate::codec::{has_symbol, symbols};
use crate::connection::consumer::Consumer;
use crate::connection::producer::{Producer, Target};
use crate::connection::session::{LinkKey, LinkRole};
use crate::connection::state::Connection;
use crate::connection::terminus::{self, Filters, SHARED_SUBSCRIPTIONS};
use crate::error::{Condition, Error, Result};

/// Maximum length of a link name. Clients often build the name from their container id and the
/// address.
const MAX_NAME_BYTES: usize = 2_048;

impl Connection {
    /// Handles an `attach` frame. The response echoes the request, updated to describe the broker's
    /// end of the link.
    pub(in crate::connection) async fn on_attach(
        &mut self,
        channel: u16,
        mut attach: Attach,
    ) -> Result<()> {
        let key = LinkKey {
            channel,
            handle: attach.handle.0,
        };
        self.sessions.add_link(key)?;
        self.last_link_number += 1;
        let is_producer = attach.role == Role::Sender;
        let result = if attach.name.len() > MAX_NAME_BYTES {
            Err(Condition::INVALID_FIELD.error(format_args!(
                "the link name is longer than {MAX_NAME_BYTES} bytes"
            )))
        } else if is_producer {
            self.open_producer(key, &mut attach).await
        } else {
            self.open_consumer(key, &mut attach).await
        };
        let result = Error::unless_fatal(result)?;
        let wants_shared = has_symbol(attach.desired_capabilities.as_ref(), SHARED_SUBSCRIPTIONS);
        let response = Attach {
            role: if is_producer {
                Role::Receiver
            } else {
                Role::Sender
            },
            rcv_settle_mode: if is_producer {
                ReceiverSettleMode::First
            } else {
                attach.rcv_settle_mode
            },
            // A missing terminus tells the client that a `detach` frame with the error follows.
            source: attach.source.filter(|_| is_producer || result.is_ok()),
            target: attach.target.filter(|_| !is_producer || result.is_ok()),
            unsettled: None,
            incomplete_unsettled: false,
            initial_delivery_count: (!is_producer).then_some(0),
            max_message_size: is_producer.then_some(self.max_message_bytes as u64),
            offered_capabilities: wants_shared.then(|| symbols(&[SHARED_SUBSCRIPTIONS])),
            desired_capabilities: None,
            properties: None,
            ..attach
        };
        self.output.performative(channel, &response)?;
        match result {
            Ok(role) => {
                self.sessions.link(key)?.role = role;
                if let LinkRole::Producer(id) = role {
                    self.renew_credit(id)
                } else {
                    Ok(())
                }
            }
            Err(error) => self.fail_link(key, error),
        }
    }

    async fn open_producer(&mut self, key: LinkKey, attach: &mut Attach) -> Result<LinkRole> {
        let target = match attach.target.as_deref_mut() {
            Some(TargetArchetype::Coordinator(coordinator)) => {
                coordinator.capabilities = Some(Array(vec![
                    LocalTransactions,
                    MultiTxnsPerSsn,
                    MultiSsnsPerTxn,
                ]));
                Target::Coordinator
            }
            Some(TargetArchetype::Target(target)) => {
                let kind = terminus::requested_kind(target.capabilities.as_ref());
                let destination = self
                    .resolve(key, &mut target.address, target.dynamic, kind)
                    .await?;
                // The response omits the requested properties, which selects the default
                // `delete-on-close`.
                target.dynamic_node_properties = None;
                destination.map_or(Target::AnonymousRelay, Target::Destination)
            }
            None => return Err(Condition::INVALID_FIELD.error("a sending link needs a target")),
        };
        let (producer, session) = (ProducerId(self.last_link_number), Upstream::SESSION);
        let identity: Arc<str> = format!("{}:{session}:{producer}", self.upstream.id()).into();
        let destination = if let Target::Destination(destination) = &target {
            Some(destination.clone())
        } else {
            None
        };
        self.upstream
            .submit(Command::OpenProducer {
                producer,
                session,
                identity: Arc::clone(&identity),
                destination,
            })
            .await?;
        let delivery_count = attach.initial_delivery_count.unwrap_or(0);
        self.producers.insert(
            producer,
            Producer::new(producer, key, target, identity, delivery_count),
        );
        Ok(LinkRole::Producer(producer))
    }

    async fn open_consumer(&mut self, key: LinkKey, attach: &mut Attach) -> Result<LinkRole> {
        let Some(source) = attach.source.as_deref_mut() else {
            return self.open_unsubscriber(key, attach);
        };
        let Filters { selector, no_local } = Filters::parse(source)?;
        terminus::check_outcome(source.default_outcome.as_ref())?;
        let kind = terminus::requested_kind(source.capabilities.as_ref());
        let destination = self
            .resolve(key, &mut source.address, source.dynamic, kind)
            .await?;
        let destination = destination.ok_or_else(|| {
            Condition::INVALID_FIELD.error("a source must have an address or be dynamic")
        })?;
        source.dynamic_node_properties = None;

        let (subscription, session) = (SubscriptionId(self.last_link_number), Upstream::SESSION);
        let kind =
            terminus::subscription_kind(source, &destination, &attach.name, &self.container_id);
        let is_browser = matches!(source.distribution_mode, Some(DistributionMode::Copy))
            && !destination.is_topic();
        let command = if is_browser {
            Command::Browse {
                subscription,
                session,
                destination,
                selector,
            }
        } else {
            Command::OpenSubscription(Box::new(Subscribe {
                subscription,
                session,
                credit: Credit::Explicit,
                is_default_credit: false,
                selector,
                is_exclusive: destination.consumer_exclusive(),
                is_retroactive: destination.consumer_retroactive(),
                priority: destination.consumer_priority(),
                no_local,
                kind: kind.clone(),
                redelivery: None,
                destination,
                cursor: Cursor::default(),
                options: SubscriptionOptions::default(),
            }))
        };
        self.upstream.submit(command).await?;
        if let Some(command) = terminus::unsubscribe(kind) {
            self.sessions.link(key)?.on_close = Some(command);
        }
        self.consumers
            .insert(subscription, Consumer::new(key, attach, is_browser));
        Ok(LinkRole::Consumer(subscription))
    }

    /// Accepts a link that has no source, which clients use to delete a durable subscription. If
    /// the subscription does not exist, the error is reported when the link is closed.
    fn open_unsubscriber(&mut self, key: LinkKey, attach: &mut Attach) -> Result<LinkRole> {
        let capabilities = attach.desired_capabilities.as_ref();
        let is_shared = has_symbol(capabilities, "shared");
        let name = if is_shared {
            terminus::shared_name(&attach.name, &self.container_id, capabilities).into()
        } else {
            attach.name.as_str().into()
        };
        self.sessions.link(key)?.on_close = Some(Command::Unsubscribe { name, is_shared });
        attach.source = Some(Box::new(Source {
            durable: TerminusDurability::UnsettledState,
            ..Source::default()
        }));
        Ok(LinkRole::Unsubscriber)
    }

    /// Returns the destination of a terminus (a link's source or target), or `None` if it has no
    /// address. For a dynamic terminus, creates a temporary destination and stores its address in
    /// `address`.
    async fn resolve(
        &mut self,
        key: LinkKey,
        address: &mut Option<String>,
        is_dynamic: bool,
        kind: Option<DestinationKind>,
    ) -> Result<Option<Destination>> {
        if !is_dynamic {
            let address = address.as_deref().filter(|address| !address.is_empty());
            return address
                .map(|address| address::parse(address, kind))
                .transpose();
        }
        let destination = self
            .upstream
            .create_temporary(kind.unwrap_or(DestinationKind::Queue))
            .await?;
        *address = Some(address::format(&destination).into_owned());
        self.sessions.link(key)?.on_close = Some(Command::DeleteTemporary {
            destination: destination.clone(),
        });
        Ok(Some(destination))
    }
}
