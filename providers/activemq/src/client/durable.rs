//! Client support for durable subscriptions.

use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::provider::{
    Capability, Confirmation, ListedSubscription, ProviderError, Receipt, SHARED_CLIENT_ID,
};

use super::error::RequestContext;
use super::state::{PendingAction, State};
use crate::codec::structures::{
    BrokerInfo, BrokerSubscriptionInfo, ControlCommand, RemoveSubscriptionInfo,
};
use crate::topic_query;

/// The settings with which a network connector asks ActiveMQ for all of its durable subscriptions.
const SYNC_DURABLE_SUBSCRIPTIONS: &str =
    "syncDurableSubs=true\ndynamicallyIncludedDestinations=[topic://>]\n";

/// Builds the command that a broker answers with `BrokerSubscriptionInfo`.
pub(super) fn subscription_request() -> BrokerInfo {
    BrokerInfo {
        network_connection: true,
        network_properties: Some(SYNC_DURABLE_SUBSCRIPTIONS.into()),
        ..BrokerInfo::default()
    }
}

impl State {
    /// Returns the client id that owns the durable subscription `name`. Fails unless the
    /// application has set a client id. A generated id cannot be used, because it changes with
    /// every connection.
    pub(super) fn client_id_for(&self, name: &str) -> Result<Arc<str>, ProviderError> {
        self.peer
            .client_id
            .clone()
            .ok_or_else(|| ProviderError::NoClientId {
                name: name.to_owned(),
            })
    }

    /// Returns the reserved client id for shared subscriptions. Fails unless the broker is
    /// Corriere, because ActiveMQ would create an unshared subscription instead.
    pub(super) fn shared_client_id(&self) -> Result<Arc<str>, ProviderError> {
        if !self.peer.dialect.has_shared_subscriptions() {
            return Err(ProviderError::Unsupported(Capability::SharedSubscriptions));
        }
        Ok(SHARED_CLIENT_ID.into())
    }

    pub(super) fn unsubscribe(&mut self, client_id: Arc<str>, name: Arc<str>) -> Receipt {
        let info = RemoveSubscriptionInfo {
            response_required: true,
            connection_id: Some(self.peer.connection.clone()),
            subscription_name: Some(Arc::clone(&name)),
            client_id: Some(Arc::clone(&client_id)),
            ..RemoveSubscriptionInfo::default()
        };
        let context = RequestContext::Durable {
            name,
            client_id,
            destination: None,
        };
        self.request(info, context, PendingAction::Confirm(Confirmation::Done))
    }

    pub(super) fn list_topics(
        &mut self,
        name: &str,
        client_id: Option<&str>,
        topic: &Destination,
    ) -> Receipt {
        if !self.peer.dialect.has_subscription_queries() {
            return Receipt::ready(Ok(Confirmation::Done));
        }
        let query = ControlCommand {
            response_required: true,
            command: Some(topic_query::encode(name, client_id, topic).into()),
            ..ControlCommand::default()
        };
        self.request(query, RequestContext::Other, PendingAction::TopicsListed)
    }

    pub(super) fn list_subscriptions(&mut self) -> Receipt {
        // Recent versions of ActiveMQ reject a second request.
        if let Some(parts) = &mut self.peer.listed_at_login {
            let parts = std::mem::take(parts);
            for part in parts {
                self.on_subscription_infos(part);
            }
            return Receipt::ready(self.take_listed_subscriptions());
        }
        let info = BrokerInfo {
            response_required: true,
            ..subscription_request()
        };
        self.request(
            info,
            RequestContext::Other,
            PendingAction::SubscriptionsListed,
        )
    }

    /// Collects a part of the list that the broker sends before it responds to
    /// `list_subscriptions`.
    pub(super) fn on_subscription_infos(&mut self, part: BrokerSubscriptionInfo) {
        let listed = self.listed_subscriptions.get_or_insert_default();
        for info in part.subscription_infos.unwrap_or_default() {
            // A topic whose name is invalid here cannot receive messages from this client either.
            let Some(Ok(destination)) = info.destination.map(|it| it.to_core()) else {
                continue;
            };
            // Corriere omits the client id of the requester, and ActiveMQ does not.
            let is_own = !self.peer.dialect.has_subscription_queries()
                && info.client_id == self.peer.client_id;
            let client_id = if is_own { None } else { info.client_id };
            let name = info.subscription_name.unwrap_or_default();
            listed.push(ListedSubscription {
                client_id,
                name,
                destination,
            });
        }
    }

    /// Returns the collected list. A broker that ignored the request must not appear to have no
    /// subscriptions.
    pub(super) fn take_listed_subscriptions(&mut self) -> Result<Confirmation, ProviderError> {
        self.listed_subscriptions.take().map(Confirmation::Subscriptions).ok_or_else(|| {
            ProviderError::Remote {
                exception: ProviderError::CLIENT_SIDE.to_owned(),
                reason:
                    "the broker did not list its durable subscriptions: ActiveMQ cannot before version 5.14, \
                         and recent versions ignore the request after the login"
                        .to_owned(),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::Destination;
    use corriere_core::id::{SessionId, SubscriptionId};
    use corriere_core::provider::{
        Command, Credit, Cursor, Subscribe, SubscriptionKind, SubscriptionOptions,
    };

    use super::*;
    use crate::client::mock_broker::MockBroker;
    use crate::codec::Structure;
    use crate::codec::negotiation::WireFormatOptions;
    use crate::codec::structures::{ConsumerInfo, JavaException};

    fn subscribe() -> Command {
        Command::OpenSubscription(Box::new(Subscribe {
            subscription: SubscriptionId(2),
            session: SessionId(1),
            destination: Destination::topic("prices").unwrap(),
            credit: Credit::Window {
                prefetch: 10,
                extension: None,
            },
            is_default_credit: false,
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local: true,
            kind: SubscriptionKind::Durable("audit".into()),
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        }))
    }

    #[tokio::test]
    async fn durable_subscribe_and_unsubscribe_commands_carry_subscription_name_and_client_id() {
        let server = MockBroker::bind().await;
        let (client, mut peer) = server
            .connect_pair_as(Some("billing"), &WireFormatOptions::default())
            .await;
        client.open_session(&mut peer).await;
        let Structure::ConsumerInfo(info) = client.round_trip(&mut peer, subscribe()).await else {
            panic!("expected ConsumerInfo")
        };

        assert_eq!(info.subscription_name.as_deref(), Some("audit"));
        assert_eq!(
            (info.client_id.as_deref(), info.no_local),
            (Some("billing"), true)
        );

        let unsubscribe = Command::Unsubscribe {
            name: "audit".into(),
            is_shared: false,
        };
        let Structure::RemoveSubscriptionInfo(info) =
            client.round_trip(&mut peer, unsubscribe).await
        else {
            panic!("expected RemoveSubscriptionInfo")
        };
        assert_eq!(info.subscription_name.as_deref(), Some("audit"));
        assert_eq!(info.client_id.as_deref(), Some("billing"));
    }

    #[tokio::test]
    async fn broker_exceptions_map_to_subscription_errors() {
        let server = MockBroker::bind().await;
        let (client, mut peer) = server
            .connect_pair_as(Some("billing"), &WireFormatOptions::default())
            .await;
        client.open_session(&mut peer).await;
        let in_use = "Durable consumer is in use";
        let unknown =
            "No durable subscription exists for clientID: billing and subscriptionName: audit";
        let other = "the topic has no such thing";
        for (command, exception, message) in [
            (subscribe(), JavaException::Jms, in_use),
            (
                Command::Unsubscribe {
                    name: "audit".into(),
                    is_shared: false,
                },
                JavaException::Jms,
                in_use,
            ),
            (
                Command::Unsubscribe {
                    name: "audit".into(),
                    is_shared: false,
                },
                JavaException::InvalidDestination,
                unknown,
            ),
            (subscribe(), JavaException::InvalidDestination, other),
        ] {
            let receipt = client.connection.submit(command);
            let request = peer.next().await;
            peer.respond_error(&request, exception, message).await;
            let error = receipt.await.unwrap_err();
            let is_expected = match message {
                _ if message == in_use => matches!(error, ProviderError::SubscriptionInUse { .. }),
                _ if message == unknown => {
                    matches!(error, ProviderError::UnknownSubscription { .. })
                }
                _ => matches!(error, ProviderError::InvalidDestination { .. }),
            };
            assert!(is_expected, "{message}: {error}");
        }
    }

    #[tokio::test]
    async fn listing_connection_asks_activemq_once_and_before_the_login() {
        let mut server = MockBroker::bind().await;
        server.wants_subscription_list = true;
        let destination = Destination::topic("prices").unwrap();
        let info = ConsumerInfo {
            client_id: Some("billing".into()),
            subscription_name: Some("audit".into()),
            destination: Some((&destination).into()),
            ..ConsumerInfo::default()
        };
        let list = BrokerSubscriptionInfo {
            subscription_infos: Some(vec![info]),
            ..Default::default()
        };
        let accept = Box::pin(async {
            let mut peer = server
                .accept_and_negotiate(&WireFormatOptions::default())
                .await;
            assert_eq!(peer.next().await.name(), "BrokerInfo");
            let login = peer.next().await;
            assert_eq!(login.name(), "ConnectionInfo");
            peer.put(list);
            peer.respond_ok(&login).await;
            peer
        });
        let (client, _peer) = tokio::join!(server.connect(), accept);
        let client = client.unwrap();
        let Ok(Confirmation::Subscriptions(listed)) =
            client.connection.submit(Command::ListSubscriptions).await
        else {
            panic!("expected a list")
        };

        let expected = ListedSubscription {
            client_id: Some("billing".into()),
            name: "audit".into(),
            destination,
        };
        assert_eq!(listed, [expected]);

        // A list that is no longer available must not appear to be empty.
        let repeated = client.connection.submit(Command::ListSubscriptions).await;
        assert!(
            matches!(repeated, Err(ProviderError::Remote { .. })),
            "{repeated:?}"
        );
    }

    #[tokio::test]
    async fn durable_subscription_requires_client_id() {
        let server = MockBroker::bind().await;
        let (client, mut peer) = server.connect_pair(&WireFormatOptions::default()).await;
        client.open_session(&mut peer).await;
        for command in [
            subscribe(),
            Command::Unsubscribe {
                name: "audit".into(),
                is_shared: false,
            },
        ] {
            let error = client.connection.submit(command).await.unwrap_err();
            assert_eq!(
                error,
                ProviderError::NoClientId {
                    name: "audit".to_owned()
                }
            );
        }
    }
}
