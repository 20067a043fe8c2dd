//! A template's default destination, converter and timeout, and the clones that change them.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::{Destination, DestinationKind, Message};
use corriere_templates::{DestinationResolver, Queue, ReceiveTimeout, TextConverter, Topic};
use corriere_tests::client_helpers::text;

use crate::templates::support::{Fixture, or_timeout};

#[tokio::test]
async fn clone_has_its_own_converter_and_timeout() {
    let fixture = Fixture::start();
    let json = fixture.template();
    let plain = json.with_message_converter(Arc::new(TextConverter));
    for template in [&plain, &json] {
        template.convert_and_send("tea").await.unwrap();
    }
    for expected in ["tea", "\"tea\""] {
        let body: Option<String> = plain.receive_and_convert().await.unwrap();
        assert_eq!(body.unwrap(), expected);
    }

    let timeout = Duration::from_secs(2);
    let patient = json.with_receive_timeout(timeout);
    assert_eq!(patient.receive_timeout(), ReceiveTimeout::After(timeout));
    assert_eq!(json.receive_timeout(), ReceiveTimeout::NoWait);
}

#[tokio::test]
async fn receive_builder_selects_from_the_default_destination() {
    let fixture = Fixture::start();
    let template = fixture.template();
    for region in ["us", "eu"] {
        let send = template.send_builder().property("region", region);
        send.convert_and_send(region).await.unwrap();
    }
    let european = template.receive_builder().selector("region = 'eu'");
    let region: Option<String> = european.receive_and_convert().await.unwrap();
    assert_eq!(region.unwrap(), "eu");
}

#[tokio::test]
async fn request_goes_to_the_default_destination() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let respond = async {
        let waiting = template.with_receive_timeout(ReceiveTimeout::Indefinite);
        let request = waiting.receive().await.unwrap().unwrap();
        let headers = request.headers();
        let reply = template
            .to(headers.reply_to.clone().unwrap())
            .correlation_id(headers.correlation_id.as_deref().unwrap());
        reply.send(&Message::from_text("pong")).await.unwrap();
    };
    let ping = Message::from_text("ping");
    let exchange = async { tokio::join!(template.send_and_receive(&ping), respond) };
    assert_eq!(text(&or_timeout(exchange).await.0.unwrap()), "pong");
}

/// Resolves every name to a queue, and keeps the default of `resolve_as`.
#[derive(Debug)]
struct TenantQueues;

impl DestinationResolver for TenantQueues {
    fn resolve(&self, name: &str) -> Result<Destination, Box<dyn Error + Send + Sync>> {
        Ok(Destination::parse(
            &format!("acme.{name}"),
            DestinationKind::Queue,
        )?)
    }
}

#[tokio::test]
async fn resolver_also_resolves_typed_destinations_but_cannot_change_their_kind() {
    const ORDERS: Queue<u32> = Queue::new("orders");
    const PRICES: Topic<u32> = Topic::new("prices");
    let fixture = Fixture::start();
    let builder = fixture
        .builder()
        .destination_resolver(Arc::new(TenantQueues));
    let template = builder.build().unwrap();

    template.convert_and_send_to(ORDERS, &1).await.unwrap();
    let resolved = format!("acme.{}", ORDERS.name());
    assert_eq!(fixture.stats(&resolved).pending, 1);
    let error = template.convert_and_send_to(PRICES, &1).await.unwrap_err();
    assert!(error.to_string().contains(PRICES.name()), "{error}");
}
