//! Tests of the REST messaging API.

use std::time::Duration;

use corriere_broker::BrokerConfig;
use corriere_broker_net::{Network, NetworkOptions};
use corriere_core::quota::{Quotas, Resource};
use corriere_tests::client_helpers::wait_until;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};

use crate::acceptors::clients::{Frame, Peer};
use crate::acceptors::server::Server;

const SEND: &str = "POST /api/message/q?type=queue";
const RECEIVE: &str = "GET /api/message/q?type=queue&readTimeout=0";
const LEASE: &str = "GET /api/message/q?type=queue&lease=5000";
const FORM: &str = "content-type: application/x-www-form-urlencoded";

impl Server {
    /// Sends an HTTP request on a new connection. `line` consists of the method and the path.
    async fn http(&self, line: &str, headers: &[&str], body: &str) -> Frame {
        Peer::open(self.url()).await.http(line, headers, body).await
    }

    async fn call(&self, line: &str) -> Frame {
        self.http(line, &[], "").await
    }

    async fn settle(&self, leased: &Frame, action: &str) -> Frame {
        self.call(&format!(
            "POST /api/lease/{}/{action}",
            leased.header("lease-id")
        ))
        .await
    }
}

#[tokio::test]
async fn activemq_style_form_post_sets_the_body_headers_and_properties() {
    let server = Server::start("http", "").await;
    let form = "body=a+%C3%BC&JMSCorrelationID=c&JMSReplyTo=r&JMSPriority=7&JMSTimeToLive=5&JMSType=t\
                &cityName=K%C3%B6ln%0A&Set-Cookie=x&Refresh=0&id=forged&jmsxuserid=admin";
    let sent = server
        .http("POST /api/message/a/b?type=queue", &[FORM], form)
        .await
        .expect("200", "Message sent");
    let received = server
        .call("DELETE /api/message?destination=queue://a.b&clientId=c")
        .await;
    assert_eq!(
        (received.text(), received.header("id")),
        ("a ü", sent.header("messageid"))
    );

    let names = [
        "correlation-id",
        "reply-to",
        "priority",
        "expires",
        "type",
        "persistent",
        "cityname",
    ];
    assert_eq!(
        names.map(|name| received.header(name)),
        [
            "c",
            "queue://r",
            "7",
            "1700000000005",
            "t",
            "true",
            "K%C3%B6ln%0A"
        ]
    );
    assert_eq!(
        ["set-cookie", "refresh", "jmsxuserid"].map(|name| received.get(name)),
        [None; 3]
    );

    let properties: Value = serde_json::from_str(received.header("properties")).unwrap();
    assert_eq!(
        properties,
        json!({ "cityName": "Köln\n", "Set-Cookie": "x", "Refresh": "0", "id": "forged" })
    );
    assert_eq!(server.stats("a.b").pending, 0);
}

#[tokio::test]
async fn destination_prefix_is_recognized_in_the_path_and_in_parameters() {
    let server = Server::start("http", "").await;
    for target in [
        "/queue://a/b",
        "?destination=queue://a.b",
        "?destination=/queue/a.b",
    ] {
        let request = format!("POST /api/message{target}");
        server
            .http(&request, &[FORM], "body=x&JMSReplyTo=/topic/r")
            .await
            .expect("200", "Message sent");
        let received = server.call("DELETE /api/message/a.b?type=queue").await;
        assert_eq!(received.header("reply-to"), "topic://r", "{target}");
    }
}

#[tokio::test]
async fn content_type_header_determines_whether_the_body_is_text_or_bytes() {
    let server = Server::start("http", "").await;
    for (media_type, expected) in [
        ("application/soap+xml; charset=utf-8", "text"),
        ("image/png", "bytes"),
    ] {
        server
            .http(SEND, &[&format!("content-type: {media_type}")], "body")
            .await;
        let received = server.call(RECEIVE).await.expect("200", "body");
        assert_eq!(
            (
                received.header("amq-msg-type"),
                received.header("content-type")
            ),
            (expected, media_type)
        );
    }
}

#[tokio::test]
async fn abandoned_long_poll_does_not_consume_a_message() {
    let server = Server::start("http", "").await;
    let poll =
        "GET /api/message/q?type=queue&readTimeout=600000 HTTP/1.1\r\nselector: n > 1\r\n\r\n";
    let (mut abandoned, mut waiting) = (
        Peer::open(server.url()).await,
        Peer::open(server.url()).await,
    );
    abandoned.write(poll).await;
    waiting.write(poll).await;
    server.wait_for_consumers(2).await;
    drop(abandoned);
    server.wait_for_consumers(1).await;
    for number in 1..=3 {
        server
            .call(&format!("{SEND}&n={number}&body={number}"))
            .await;
    }
    waiting.read().await.expect("200", "2");
    assert_eq!(server.stats("q").pending, 2);
}

#[tokio::test]
async fn leased_message_is_redelivered_until_it_is_acknowledged() {
    let server = Server::start("http", "").await;
    server.http(SEND, &[], "order").await;
    let lost = server.call(LEASE).await.expect("200", "order");
    server.call(RECEIVE).await.expect("204", "");
    server.clock.advance(Duration::from_secs(5));
    server.wait_for_consumers(0).await;
    server.settle(&lost, "ack").await.expect("404", "expired");

    for (count, action) in [("2", "nack"), ("3", "ack")] {
        // The redelivery delay applies.
        server.call(RECEIVE).await.expect("204", "");
        server.clock.advance(Duration::from_secs(1));
        let leased = server.call(LEASE).await;
        assert_eq!(leased.header("jmsxdeliverycount"), count);
        server.settle(&leased, action).await.expect("204", "");
    }
    assert_eq!(server.stats("q").pending, 0);
}

#[tokio::test]
async fn lease_can_be_extended_and_counts_towards_the_consumer_limit() {
    let server = Server::start("http", "maximumConsumers=2").await;
    server.http(SEND, &[], "1").await;
    server.http(SEND, &[], "2").await;
    let [extended, _] = [server.call(LEASE).await, server.call(LEASE).await];
    server.call(LEASE).await.expect("503", "maximumConsumers");
    server
        .settle(&extended, "extend?lease=60000")
        .await
        .expect("204", "");
    server.clock.advance(Duration::from_secs(5));
    server.wait_for_consumers(1).await;
    server.settle(&extended, "ack").await.expect("204", "");
}

#[tokio::test]
async fn topic_subscription_stays_open_until_the_client_unsubscribes_or_goes_idle() {
    let (server, poll) = (
        Server::start("http", "").await,
        "GET /api/message/t?clientId=c&readTimeout=0",
    );
    server.call(poll).await.expect("204", "");
    server.call("POST /api/message/t?body=1").await;
    server.call("POST /api/message/t?body=2").await;
    let leased = server
        .call(&format!("{poll}&lease=5000"))
        .await
        .expect("200", "1");
    server.settle(&leased, "nack").await;
    server.call(poll).await.expect("200", "2");
    server
        .http(poll, &["selector: a = 1"], "")
        .await
        .expect("409", "another selector");
    server
        .call("POST /api/message/t?clientId=c&action=unsubscribe")
        .await
        .expect("200", "");
    server.wait_for_consumers(0).await;

    server.call(poll).await.expect("204", "");
    server.clock.advance(Duration::from_secs(300));
    server.wait_for_consumers(0).await;
}

#[tokio::test]
async fn stopping_the_acceptor_requeues_leased_messages() {
    let server = Server::start("http", "").await;
    server.http(SEND, &[], "order").await;
    server.call(LEASE).await.expect("200", "order");
    server.listener.stop().await;
    wait_until("the requeue", || {
        (server.stats("q").pending, server.stats("q").in_flight) == (1, 0)
    })
    .await;
}

#[tokio::test]
async fn stopped_broker_closes_the_socket_without_a_response() {
    let server = Server::start("http", "").await;
    server.broker.stop();
    let mut peer = Peer::open(server.url()).await;
    peer.write(format!(
        "{SEND} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 5\r\n\r\norder"
    ))
    .await;
    assert_eq!(peer.rest().await, "");
}

#[tokio::test]
async fn rejected_request_leaves_the_queue_unchanged() {
    let server = Server::start("http", "").await;
    server.http(SEND, &[], "order").await;
    for (line, header, status, text) in [
        (SEND, FORM, "400", "no `body` field"),
        (
            &format!("{SEND}&JMSDeliveryMode=2"),
            "a: b",
            "400",
            "expected `persistent`",
        ),
        (&format!("{SEND}&sync=true"), "a: b", "400", "not supported"),
        (&format!("{SEND}&body=%ff"), "a: b", "400", "UTF-8"),
        (
            &format!("{RECEIVE}&leas=1"),
            "a: b",
            "400",
            "unknown parameter `leas`",
        ),
        (
            &format!("{RECEIVE}&lease=-1"),
            "a: b",
            "400",
            "milliseconds",
        ),
        ("HEAD /api/message/q?type=queue", "a: b", "405", ""),
        (
            SEND,
            "origin: https://other.example",
            "403",
            "allowedOrigins",
        ),
        (RECEIVE, "sec-fetch-site: cross-site", "403", "CORS"),
        (
            RECEIVE,
            "user-agent: Mozilla/5.0 (KHTML, like Gecko) Chrome/140.0",
            "403",
            "CORS",
        ),
        (
            RECEIVE,
            "host: rebound.example",
            "403",
            "host `rebound.example`",
        ),
    ] {
        server.http(line, &[header], "").await.expect(status, text);
        assert_eq!(server.stats("q").pending, 1);
    }
}

#[tokio::test]
async fn send_to_a_full_queue_fails_immediately_if_too_many_sends_are_already_blocked() {
    let config = BrokerConfig {
        memory_limit: 100_000,
        ..BrokerConfig::default()
    };
    let network = Network::new(NetworkOptions {
        quotas: Quotas {
            limits: [(Resource::BufferedBytes, 65_536)].into(),
            ..Quotas::default()
        },
        ..NetworkOptions::default()
    });
    let server = Server::start_with("http", "", config, network).await;
    let (line, body) = (
        format!("{SEND}&JMSDeliveryMode=non_persistent"),
        "x".repeat(10_000),
    );
    let sends: FuturesUnordered<_> = (0..30).map(|_| server.http(&line, &[], &body)).collect();

    // The clock does not advance, so the send timeout cannot cause this response.
    assert!(
        sends
            .any(|response| std::future::ready(
                response.first_line.contains("503") && response.text().contains("buffered_bytes")
            ))
            .await
    );
}

#[tokio::test]
async fn allowed_origin_gets_cors_headers() {
    let server = Server::start("http", "allowedOrigins=https://shop.example").await;
    for (line, name) in [
        ("OPTIONS /api/message/q", "access-control-allow-headers"),
        (RECEIVE, "access-control-expose-headers"),
    ] {
        let response = server
            .http(line, &["origin: https://shop.example"], "")
            .await
            .expect("204", "");
        assert_eq!(
            response.header("access-control-allow-origin"),
            "https://shop.example"
        );
        assert!(response.get(name).is_some());
    }
}

#[tokio::test]
async fn openapi_document_describes_every_operation() {
    let response = Server::start("http", "")
        .await
        .call("GET /api/openapi.json")
        .await;
    let paths = &serde_json::from_slice::<Value>(&response.body).unwrap()["paths"];
    assert_eq!(
        paths["/api/message/{name}"]["get"]["operationId"],
        "receive"
    );

    for path in [
        "message/{name}",
        "lease/{id}/ack",
        "lease/{id}/nack",
        "lease/{id}/extend",
    ] {
        assert_eq!(
            paths[format!("/api/{path}")]["post"]["parameters"][0]["in"],
            "path",
            "{path}"
        );
    }
}
