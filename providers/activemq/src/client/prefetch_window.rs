//! Handles runtime prefetch changes and `ConsumerControl` commands from the broker.

use corriere_core::id::SubscriptionId;
use corriere_core::provider::{Confirmation, Event, ProviderError, Receipt};
use corriere_core::{Destination, DestinationKind};

use super::error::RequestContext;
use super::state::{PendingAction, State};
use super::subscription::{Flow, Subscription};
use crate::codec::structures::{ConsumerControl, ConsumerInfo};
use crate::dialect::Dialect;
use crate::extensions::ConsumerExtensions;

impl State {
    /// Changes a consumer's prefetch. For ActiveMQ, this sends a `ConsumerControl`. For a Corriere
    /// broker, it sends a new `ConsumerInfo` with the prefetch extension.
    pub(super) fn set_prefetch(
        &mut self,
        id: SubscriptionId,
        prefetch: u32,
        extension: Option<u32>,
    ) -> Result<Receipt, ProviderError> {
        let dialect = self.peer.dialect;
        let subscription = self.subscription(id)?;
        let size = wire_prefetch(dialect, subscription.destination.kind, prefetch);
        let consumer_id = subscription.consumer.clone();
        let change = PendingAction::Confirm(Confirmation::Done);
        if !subscription.has_window {
            return Ok(Receipt::ready(Ok(Confirmation::Done)));
        }

        if dialect.has_consumer_extensions() {
            let extensions = ConsumerExtensions {
                extension,
                ..ConsumerExtensions::default()
            };
            // Without a destination, this cannot reopen a consumer that either side has closed
            // meanwhile.
            let info = ConsumerInfo {
                response_required: true,
                consumer_id,
                prefetch_size: size,
                additional_predicate: Some(extensions.to_structure()),
                ..ConsumerInfo::default()
            };
            return Ok(self.request(info, RequestContext::Other, change));
        }

        subscription.flow = Flow::Window {
            prefetch,
            extension,
        };
        let control = prefetch_command(subscription, size);
        let receipt = self.request(control, RequestContext::Other, change);
        // A smaller prefetch lowers the threshold for extending the window.
        self.refresh_subscription(id);
        Ok(receipt)
    }

    /// Handles a `ConsumerControl`. The broker sends this command to close a consumer, change its
    /// prefetch or report it as slow.
    pub(super) fn control(&mut self, control: &ConsumerControl) {
        let Some(consumer) = control.consumer_id.as_ref() else {
            return;
        };
        let id = SubscriptionId(consumer.value.cast_unsigned());
        let known = self
            .subscriptions
            .get_mut(&id)
            .filter(|subscription| subscription.consumer == *consumer);
        let Some(subscription) = known else { return };

        let dialect = self.peer.dialect;
        match u32::try_from(control.prefetch) {
            _ if control.close => self.end_subscription(id, "the broker has closed the consumer"),
            Ok(unacknowledged) if control.stop && dialect.has_slow_consumer_notices() => {
                if let Ok(destination) = subscription.destination.to_core() {
                    self.on_slow_consumer(id, destination, unacknowledged);
                }
            }
            _ if control.stop || control.start || control.flush || !subscription.has_window => {}
            Ok(prefetch) if prefetch > 0 => {
                if let Flow::Window { prefetch: known, extension } = &mut subscription.flow {
                    *known = prefetch;
                    // If the prefetch extension is limited, set the limit to half the new prefetch.
                    // A limit of 0 stays 0.
                    *extension = extension.map(|old| old.min(1) * prefetch.div_ceil(2));
                }
                self.effects.events.push(Event::PrefetchChanged { subscription: id, prefetch });
                self.refresh_subscription(id);
            }
            // The broker set the prefetch to 0, but this consumer does not pull, so it would never
            // receive a message.
            _ => self.end_subscription(
                id,
                "broker policy requires a prefetch of 0; configure the consumer with a prefetch of 0",
            ),
        }
    }

    fn on_slow_consumer(
        &mut self,
        subscription: SubscriptionId,
        destination: Destination,
        unacknowledged: u32,
    ) {
        let unacknowledged = unacknowledged.into();
        self.effects.events.push(Event::SlowConsumer {
            subscription,
            destination,
            unacknowledged,
        });
    }

    fn end_subscription(&mut self, id: SubscriptionId, reason: &str) {
        self.remove_subscription(id, false);
        let error = ProviderError::Remote {
            exception: "ConsumerControl".to_owned(),
            reason: reason.to_owned(),
        };
        self.effects.events.push(Event::SubscriptionEnded {
            subscription: id,
            error,
        });
    }
}

/// Returns the prefetch size to request from the broker.
///
/// If a size equals a default of the Java client, ActiveMQ replaces it with the size in the
/// destination's policy (`PolicyEntry.configurePrefetch`). The consumer would then wait for
/// messages that never come, so it asks for one more.
pub(super) fn wire_prefetch(dialect: Dialect, kind: DestinationKind, prefetch: u32) -> i32 {
    let java_defaults: &[u32] = match kind {
        DestinationKind::Queue | DestinationKind::TemporaryQueue => &[1_000],
        _ => &[100, 1_000, 32_767],
    };
    let size = i32::try_from(prefetch).unwrap_or(i32::MAX);
    if dialect.is_classic() && java_defaults.contains(&prefetch) {
        size + 1
    } else {
        size
    }
}

/// Returns the request that sets a consumer's prefetch size on ActiveMQ or Artemis.
pub(super) fn prefetch_command(subscription: &Subscription, prefetch: i32) -> ConsumerControl {
    ConsumerControl {
        response_required: true,
        destination: Some(subscription.destination.clone()),
        consumer_id: Some(subscription.consumer.clone()),
        prefetch,
        ..ConsumerControl::default()
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::id::SessionId;
    use corriere_core::provider::{
        Command, Credit, Cursor, Subscribe, SubscriptionKind, SubscriptionOptions,
    };

    use super::*;
    use crate::client::mock_broker::{Client, MockBroker, MockPeer};
    use crate::codec::Structure;
    use crate::codec::negotiation::WireFormatOptions;
    use crate::codec::structures::{ConsumerId, FlushCommand};
    use crate::extensions;

    const SUBSCRIPTION: SubscriptionId = SubscriptionId(2);

    /// Opens a consumer with a prefetch of 10. If `is_corriere` is set, the mock broker announces
    /// Corriere's protocol extensions.
    async fn consumer(is_corriere: bool) -> (Client, MockPeer, ConsumerId) {
        let mut wire_options = WireFormatOptions::default();
        if is_corriere {
            extensions::announce(&mut wire_options.extra_properties);
        }
        let (client, mut peer) = MockBroker::bind().await.connect_pair(&wire_options).await;
        client.open_session(&mut peer).await;
        let opened = client
            .connection
            .submit(Command::OpenSubscription(Box::new(Subscribe {
                subscription: SUBSCRIPTION,
                session: SessionId(1),
                destination: Destination::queue("q").unwrap(),
                credit: Credit::Window {
                    prefetch: 10,
                    extension: Some(5),
                },
                is_default_credit: true,
                selector: None,
                is_exclusive: false,
                priority: 0,
                no_local: false,
                kind: SubscriptionKind::Unnamed,
                is_retroactive: false,
                redelivery: None,
                cursor: Cursor::default(),
                options: SubscriptionOptions::default(),
            })));
        let Structure::ConsumerInfo(info) = peer.next().await else {
            panic!("expected ConsumerInfo")
        };

        let extensions =
            ConsumerExtensions::from_structure(info.additional_predicate.as_ref()).unwrap();
        assert_eq!(
            extensions.is_default_credit, is_corriere,
            "only Corriere brokers receive this flag"
        );

        let consumer = info.consumer_id.clone();
        peer.respond_ok(&Structure::ConsumerInfo(info)).await;
        if is_corriere {
            assert_eq!(peer.next().await.name(), "MessagePull");
        } else {
            opened.await.unwrap();
        }
        (client, peer, consumer)
    }

    /// Makes a round trip to ensure that the client has processed every command that the mock
    /// broker has sent so far.
    async fn sync(client: &Client, peer: &mut MockPeer) {
        let receipt = client.connection.submit(Command::OpenSession {
            session: SessionId(77),
            mode: corriere_core::provider::AcknowledgeMode::Auto,
        });
        let info = peer.next().await;
        peer.respond_ok(&info).await;
        receipt.await.unwrap();
    }

    #[tokio::test]
    async fn prefetch_extension_is_sent_only_to_a_corriere_broker() {
        let change = || Command::SetPrefetch {
            subscription: SUBSCRIPTION,
            prefetch: 4,
            extension: Some(2),
        };
        let (client, mut peer, consumer) = consumer(false).await;
        let Structure::ConsumerControl(control) = client.round_trip(&mut peer, change()).await
        else {
            panic!("expected ConsumerControl")
        };

        assert_eq!((control.consumer_id, control.prefetch), (Some(consumer), 4));
        assert!(
            control.destination.is_some(),
            "ActiveMQ needs the destination to resume dispatch"
        );

        let (client, mut peer, consumer) = self::consumer(true).await;
        let Structure::ConsumerInfo(info) = client.round_trip(&mut peer, change()).await else {
            panic!("expected ConsumerInfo")
        };
        assert_eq!((&info.consumer_id, info.prefetch_size), (&consumer, 4));
        assert_eq!(
            info.destination, None,
            "a change must not look like a new consumer"
        );
        let extensions =
            ConsumerExtensions::from_structure(info.additional_predicate.as_ref()).unwrap();
        assert_eq!(extensions.extension, Some(2));
    }

    #[tokio::test]
    async fn event_is_raised_when_the_broker_changes_the_prefetch() {
        for is_corriere in [false, true] {
            let (client, mut peer, consumer) = consumer(is_corriere).await;
            let control = ConsumerControl {
                consumer_id: Some(consumer),
                prefetch: 3,
                ..Default::default()
            };
            peer.send(control).await;
            sync(&client, &mut peer).await;
            let events = client.sink.events.lock().unwrap();
            let [
                Event::PrefetchChanged {
                    subscription: SUBSCRIPTION,
                    prefetch: 3,
                },
            ] = events.as_slice()
            else {
                panic!("{events:?}")
            };
        }
    }

    #[tokio::test]
    async fn slow_consumer_event_is_raised_only_when_connected_to_a_corriere_broker() {
        for is_corriere in [false, true] {
            let (client, mut peer, consumer) = consumer(is_corriere).await;
            peer.send(extensions::slow_consumer_notice(
                consumer,
                &Destination::queue("q").unwrap(),
                15,
            ))
            .await;
            sync(&client, &mut peer).await;
            let events = client.sink.events.lock().unwrap();
            let is_reported = matches!(
                events.as_slice(),
                [Event::SlowConsumer {
                    subscription: SUBSCRIPTION,
                    unacknowledged: 15,
                    ..
                }]
            );
            assert_eq!(is_reported, is_corriere, "{events:?}");
            assert!(is_reported || events.is_empty());
        }
    }

    #[tokio::test]
    async fn consumer_closes_when_broker_sets_zero_prefetch() {
        let (client, mut peer, consumer) = consumer(false).await;
        peer.send(ConsumerControl {
            consumer_id: Some(consumer.clone()),
            ..Default::default()
        })
        .await;
        let Structure::RemoveInfo(info) = peer.next().await else {
            panic!("expected RemoveInfo")
        };
        assert_eq!(info.object_id, Some(consumer.into()));
        peer.send(FlushCommand::default()).await;
        sync(&client, &mut peer).await;
        let events = client.sink.events.lock().unwrap();
        let [Event::SubscriptionEnded { error, .. }] = events.as_slice() else {
            panic!("{events:?}")
        };
        assert!(error.to_string().contains("a prefetch of 0"), "{error}");
    }
}
