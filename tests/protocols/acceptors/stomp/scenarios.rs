//! Tests that run against both Corriere and ActiveMQ, to check that their STOMP behaviour is
//! identical.

use corriere_tests::client_helpers::or_timeout;
use corriere_tests::java::ActiveMq;
use tokio::io::AsyncReadExt;

use crate::acceptors::clients::Peer;
use crate::acceptors::server::Server;

macro_rules! over_each_peer {
    ($($name:ident,)*) => {
        mod corriere {$(
            #[tokio::test]
            async fn $name() {
                super::$name(super::Server::start("stomp", "").await.url()).await;
            }
        )*}

        #[tokio::test]
        #[ignore = "needs Java and ActiveMQ; run `cargo xtask release-check slow`"]
        async fn activemq_passes_every_stomp_scenario() {
            let (activemq, mut failed) = (ActiveMq::start_stomp(), Vec::new());
            $(
                let url = activemq.url().to_owned();
                if tokio::spawn(async move { $name(&url).await }).await.is_err() {
                    failed.push(stringify!($name));
                }
            )*
            assert!(failed.is_empty(), "{failed:?}");
        }
    };
}

over_each_peer! {
    highest_common_version_is_negotiated,
    jms_headers_and_escaped_properties_are_preserved,
    body_may_contain_nul_if_content_length_is_set,
    ack_identifies_the_message_by_the_header_that_each_stomp_version_defines,
    ack_of_an_unknown_id_returns_an_error_frame_with_the_receipt_id,
    nack_removes_the_message_from_its_queue,
    only_committed_sends_are_delivered,
    aborted_ack_can_be_repeated,
    transaction_can_acknowledge_more_than_the_prefetch,
    prefetch_leaves_messages_for_other_consumers,
    selector_compares_string_headers_with_numbers,
    durable_subscription_retains_messages_until_it_is_deleted,
    composite_send_reaches_wildcard_and_virtual_topic_consumers,
    reply_reaches_a_temporary_queue,
    browser_leaves_messages_in_the_queue,
    exclusive_consumer_receives_every_message,
    no_local_subscriber_skips_its_own_messages,
    broker_sends_heartbeats_and_disconnects_a_silent_client,
}

/// Asserts that a queue contains exactly `bodies`.
async fn assert_remaining(url: &str, queue: &str, bodies: &[&str]) {
    let mut peer = Peer::stomp(url).await;
    peer.send(queue, &["end"]).await;
    peer.subscribe(queue).await;
    for body in bodies.iter().chain(&["end"]) {
        peer.message(body).await;
    }
}

async fn highest_common_version_is_negotiated(url: &str) {
    for (head, version) in [
        ("CONNECT", "1.0"),
        ("CONNECT\naccept-version:1.0,1.1", "1.1"),
        ("STOMP\naccept-version:1.1,1.2,2.0", "1.2"),
    ] {
        assert_eq!(
            Peer::open(url)
                .await
                .exchange(head, "")
                .await
                .header("version"),
            version
        );
    }
    Peer::open(url)
        .await
        .exchange("CONNECT\naccept-version:2.0", "")
        .await
        .expect("ERROR", "1.2");
}

async fn jms_headers_and_escaped_properties_are_preserved(url: &str) {
    let headers = "correlation-id:c\ntype:t\npriority:7\npersistent:true\nexpires:99999999999999\nreply-to:/topic/r\n\
                   content-type:text/xml\nnote:ü\\c\\n\\\\\\r.";
    let mut peer = Peer::stomp(url).await;
    peer.send(
        &format!("/queue/headers\n{headers}\nnote:repeated"),
        &["grüße"],
    )
    .await;
    peer.subscribe("/queue/headers").await;
    let message = peer.message("grüße").await;
    for line in headers
        .lines()
        .chain(["destination:/queue/headers", "subscription:s"])
    {
        let (name, value) = line.split_once(':').unwrap();
        assert_eq!(message.header(name), value);
    }
}

async fn body_may_contain_nul_if_content_length_is_set(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.subscribe("/queue/bodies").await;
    peer.send(
        "/queue/bodies\ncontent-length:3\npersistent:false",
        &["a\0b"],
    )
    .await;
    let message = peer.message("a\0b").await;
    assert_eq!(
        (message.get("content-length"), message.get("persistent")),
        (Some("3"), None)
    );
}

async fn ack_identifies_the_message_by_the_header_that_each_stomp_version_defines(url: &str) {
    for (version, received, sent) in [
        ("1.0", "message-id", "message-id"),
        ("1.1", "message-id", "subscription:s\nmessage-id"),
        ("1.2", "ack", "id"),
    ] {
        for (mode, remaining) in [("client", &["3"][..]), ("client-individual", &["1", "3"])] {
            let queue = format!("/queue/{mode}-{version}");
            let mut peer = Peer::stomp_with(url, &format!("accept-version:{version}")).await;
            peer.send(&queue, &["1", "2", "3"]).await;
            peer.subscribe(&format!("{queue}\nack:{mode}")).await;
            let [_, second, _] = [
                peer.message("1").await,
                peer.message("2").await,
                peer.message("3").await,
            ];
            assert!(
                second
                    .header("message-id")
                    .starts_with(if version == "1.0" { "ID:" } else { "ID\\c" })
            );
            peer.request(&format!("ACK\n{sent}:{}", second.header(received)))
                .await;
            peer.request("UNSUBSCRIBE\nid:s").await;
            assert_remaining(url, &queue, remaining).await;
        }
    }
}

async fn ack_of_an_unknown_id_returns_an_error_frame_with_the_receipt_id(url: &str) {
    let mut peer = Peer::stomp_with(url, "accept-version:1.1").await;
    peer.subscribe("/queue/unknown\nack:client").await;
    let error = peer
        .exchange("ACK\nsubscription:s\nmessage-id:ID\\ch\\c1\\c1\\c7", "")
        .await;
    assert_eq!(
        error.expect("ERROR", "ID:h:1:1:7").header("receipt-id"),
        "r"
    );
}

async fn nack_removes_the_message_from_its_queue(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.send("/queue/remote.nack\npersistent:true", &["1"])
        .await;
    peer.subscribe("/queue/remote.nack\nack:client-individual")
        .await;
    let message = peer.message("1").await;
    peer.settle("NACK", &message).await;
    peer.request("UNSUBSCRIBE\nid:s").await;
    peer.subscribe("/queue/DLQ.remote.nack").await;
    assert_eq!(
        peer.message("1").await.header("original-destination"),
        "/queue/remote.nack"
    );
    assert_remaining(url, "/queue/remote.nack", &[]).await;
}

async fn only_committed_sends_are_delivered(url: &str) {
    let mut peer = Peer::stomp(url).await;
    for name in ["aborted", "committed", "open"] {
        peer.request(&format!("BEGIN\ntransaction:{name}")).await;
        peer.send(&format!("/queue/sends\ntransaction:{name}"), &[name])
            .await;
    }
    for head in [
        "ABORT\ntransaction:aborted",
        "COMMIT\ntransaction:committed",
        "DISCONNECT",
    ] {
        peer.request(head).await;
    }
    assert_remaining(url, "/queue/sends", &["committed"]).await;
}

async fn aborted_ack_can_be_repeated(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.send("/queue/aborted", &["1", "2"]).await;
    peer.subscribe("/queue/aborted\nack:client").await;
    let [first, second] = [peer.message("1").await, peer.message("2").await];
    for (message, end) in [(second, "ABORT"), (first, "COMMIT")] {
        peer.request("BEGIN\ntransaction:t").await;
        peer.settle("ACK\ntransaction:t", &message).await;
        peer.request(&format!("{end}\ntransaction:t")).await;
    }
    peer.request("UNSUBSCRIBE\nid:s").await;
    assert_remaining(url, "/queue/aborted", &["2"]).await;
}

async fn transaction_can_acknowledge_more_than_the_prefetch(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.send("/queue/window", &["1", "2", "3"]).await;
    peer.subscribe("/queue/window\nack:client\nactivemq.prefetchSize:1")
        .await;
    peer.request("BEGIN\ntransaction:t").await;
    for body in ["1", "2", "3"] {
        let message = peer.message(body).await;
        peer.settle("ACK\ntransaction:t", &message).await;
    }
    peer.request("COMMIT\ntransaction:t").await;
    peer.request("UNSUBSCRIBE\nid:s").await;
    assert_remaining(url, "/queue/window", &[]).await;
}

async fn prefetch_leaves_messages_for_other_consumers(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.send("/queue/prefetch", &["1", "2"]).await;
    peer.subscribe("/queue/prefetch\nack:client\nactivemq.prefetchSize:1")
        .await;
    peer.message("1").await;
    assert_remaining(url, "/queue/prefetch", &["2"]).await;
}

async fn selector_compares_string_headers_with_numbers(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.subscribe("/topic/selected\nselector:region = 'eu' AND total > 100")
        .await;
    for headers in [
        "region:us\ntotal:200",
        "region:eu\ntotal:99",
        "region:eu\ntotal:101",
    ] {
        peer.send(&format!("/topic/selected\n{headers}"), &[headers])
            .await;
    }
    peer.message("region:eu\ntotal:101").await;
}

async fn durable_subscription_retains_messages_until_it_is_deleted(url: &str) {
    const SUBSCRIPTION: &str = "/topic/durable\nack:client\nactivemq.subscriptionName:d";
    let mut peer = Peer::stomp_with(url, "accept-version:1.2\nclient-id:durable").await;
    peer.subscribe(SUBSCRIPTION).await;
    peer.request("UNSUBSCRIBE\nid:s").await;
    peer.send("/topic/durable\npersistent:true", &["retained"])
        .await;
    peer.subscribe(SUBSCRIPTION).await;
    peer.message("retained").await;
    peer.request("UNSUBSCRIBE\nid:s").await;
    peer.request("UNSUBSCRIBE\nid:s\nactivemq.subscriptionName:d")
        .await;
    peer.subscribe(SUBSCRIPTION).await;
    peer.send("/topic/durable", &["new"]).await;
    peer.message("new").await;
}

async fn composite_send_reaches_wildcard_and_virtual_topic_consumers(url: &str) {
    let (mut wildcard, mut group) = (Peer::stomp(url).await, Peer::stomp(url).await);
    wildcard.subscribe("/queue/wild.>").await;
    group
        .subscribe("/queue/Consumer.A.VirtualTopic.events")
        .await;
    group
        .send("/queue/wild.a,/topic/VirtualTopic.events", &["1"])
        .await;
    assert_eq!(
        wildcard.message("1").await.header("destination"),
        "/queue/wild.a"
    );
    group.message("1").await;
}

async fn reply_reaches_a_temporary_queue(url: &str) {
    let (mut caller, mut service) = (Peer::stomp(url).await, Peer::stomp(url).await);
    caller.subscribe("/temp-queue/replies").await;
    caller
        .send("/queue/service\nreply-to:/temp-queue/replies", &["request"])
        .await;
    service.subscribe("/queue/service").await;
    let request = service.message("request").await;
    assert!(
        request
            .header("reply-to")
            .starts_with("/remote-temp-queue/")
    );
    service.send(request.header("reply-to"), &["reply"]).await;
    assert_eq!(
        caller.message("reply").await.header("destination"),
        "/temp-queue/replies"
    );
}

async fn browser_leaves_messages_in_the_queue(url: &str) {
    let (mut peer, bodies) = (Peer::stomp(url).await, ["m"; 20]);
    peer.send("/queue/browsed", &bodies).await;
    peer.subscribe("/queue/browsed\nbrowser:true").await;
    for body in bodies {
        peer.message(body).await;
    }
    assert_eq!(peer.message("").await.header("browser"), "end");
    peer.request("UNSUBSCRIBE\nid:s").await;
    assert_remaining(url, "/queue/browsed", &bodies).await;
}

async fn exclusive_consumer_receives_every_message(url: &str) {
    let (mut exclusive, mut other) = (Peer::stomp(url).await, Peer::stomp(url).await);
    exclusive
        .subscribe("/queue/exclusive\nactivemq.exclusive:true")
        .await;
    other.subscribe("/queue/exclusive").await;
    for body in ["1", "2", "3"] {
        other.send("/queue/exclusive", &[body]).await;
        exclusive.message(body).await;
    }
}

async fn no_local_subscriber_skips_its_own_messages(url: &str) {
    let mut peer = Peer::stomp(url).await;
    peer.subscribe("/topic/local\nactivemq.noLocal:true").await;
    peer.send("/topic/local", &["own"]).await;
    Peer::stomp(url)
        .await
        .send("/topic/local", &["other"])
        .await;
    peer.message("other").await;
}

async fn broker_sends_heartbeats_and_disconnects_a_silent_client(url: &str) {
    let mut peer = Peer::stomp_with(url, "accept-version:1.2\nheart-beat:0,100").await;
    for _ in 0..3 {
        assert_eq!(or_timeout(peer.stream.read_u8()).await.unwrap(), b'\n');
    }
    let mut peer = Peer::open(url).await;
    let connected = peer
        .exchange("CONNECT\naccept-version:1.2\nheart-beat:1000,0", "")
        .await;
    assert_eq!(connected.header("heart-beat"), "0,1000");
    peer.rest().await;
}
