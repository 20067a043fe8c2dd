//! Tests of WS-Notification. The test with a real SOAP client is in `interop`.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use corriere::broker::BrokerAccess;
use corriere_tests::application_helpers::start_application;
use corriere_tests::client_helpers::or_timeout;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

use crate::acceptors::clients::{Frame, Peer};
use crate::acceptors::server::Server;

struct Client<'a> {
    url: &'a str,
    user: Option<&'a str>,
}

impl Client<'_> {
    async fn call(&self, address: &str, operation: &str) -> Frame {
        let body = format!(
            "<s:Envelope xmlns:s='http://schemas.xmlsoap.org/soap/envelope/' \
             xmlns='http://docs.oasis-open.org/wsn/b-2'><s:Body>{operation}</s:Body></s:Envelope>"
        );
        let header = match self.user {
            Some(user) => {
                format!(
                    "authorization: Basic {}",
                    BASE64_STANDARD.encode(format!("{user}:secret"))
                )
            }
            None => "content-type: text/xml".to_owned(),
        };
        let line = format!("POST {}", address.trim_start_matches("http://localhost"));
        Peer::open(self.url)
            .await
            .http(&line, &[&header], &body)
            .await
    }

    async fn notify(&self, topics: &[&str]) -> Frame {
        let holder = |topic: &&str| {
            format!(
                "<NotificationMessage><Topic>{topic}</Topic><Message><e>1</e></Message></NotificationMessage>"
            )
        };
        self.call(
            "/wsn",
            &format!(
                "<Notify>{}</Notify>",
                topics.iter().map(holder).collect::<String>()
            ),
        )
        .await
    }

    async fn subscribe(&self, consumer: &str, topic: &str) -> Frame {
        let operation = format!(
            "<Subscribe><ConsumerReference><Address xmlns='http://www.w3.org/2005/08/addressing'>{consumer}</Address>\
             </ConsumerReference><Filter><TopicExpression>{topic}</TopicExpression></Filter></Subscribe>"
        );
        self.call("/wsn", &operation).await
    }
}

#[track_caller]
fn address(response: Frame) -> String {
    let response = response.expect("200", "<wsa:Address>");
    response
        .text()
        .split_once("<wsa:Address>")
        .unwrap()
        .1
        .split_once('<')
        .unwrap()
        .0
        .to_owned()
}

#[tokio::test]
async fn notifications_are_off_by_default() {
    let server = Server::start("http", "").await;
    Client {
        url: server.url(),
        user: None,
    }
    .notify(&["t"])
    .await
    .expect("404", "unknown path");
}

#[tokio::test]
async fn subscription_lasts_until_its_renewed_termination_time() {
    let server = Server::start("http", "wsn=true").await;
    let client = Client {
        url: server.url(),
        user: None,
    };
    let pull_point = address(client.call("/wsn", "<CreatePullPoint/>").await);
    let expiring = address(client.subscribe(&pull_point, "expiring").await);
    let renewed = address(client.subscribe(&pull_point, "p:orders/eu").await);
    let renew = |time: &str| format!("<Renew><TerminationTime>{time}</TerminationTime></Renew>");
    client
        .call(&renewed, &renew("P2D"))
        .await
        .expect("500", "UnacceptableTerminationTimeFault");
    client
        .call(&renewed, &renew("PT3H"))
        .await
        .expect("200", "2023-11-15T01:13:20Z");
    server.clock.advance(Duration::from_secs(2 * 3_600));
    server.wait_for_consumers(1).await;
    client
        .call(&expiring, &renew("PT1H"))
        .await
        .expect("500", "ResourceUnknownFault");

    let mut peer = Peer::open(server.url()).await;
    peer.http("POST /api/message/orders.eu", &[], "a < b")
        .await
        .expect("200", "");
    client
        .call(&pull_point, "<GetMessages/>")
        .await
        .expect("200", ">a &lt; b</Text>");
    assert!(
        !client
            .call(&pull_point, "<GetMessages/>")
            .await
            .expect("200", "")
            .text()
            .contains("</Text>")
    );
    server.clock.advance(Duration::from_secs(3_600));
    server.wait_for_consumers(0).await;
}

#[tokio::test]
async fn redirect_counts_as_a_failed_push_and_is_not_followed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let server = Server::start("http", &format!("wsn.pushOrigins={origin}")).await;
    let client = Client {
        url: server.url(),
        user: None,
    };
    client
        .subscribe(server.url(), "t")
        .await
        .expect("500", "wsn.pushOrigins");
    let subscription = address(client.subscribe(&format!("{origin}/events?a=1"), "t").await);
    client.notify(&["t"]).await.expect("202", "");
    for status in ["307 Temporary Redirect\r\nlocation: /other", "202 Accepted"] {
        let accept = async {
            loop {
                tokio::select! {
                    accepted = listener.accept() => break accepted.unwrap().0,
                    // This lets the redelivery delay pass.
                    () = tokio::time::sleep(Duration::from_millis(50)) => server.clock.advance(Duration::from_millis(200)),
                }
            }
        };
        let mut consumer = Peer::new(or_timeout(accept).await.into());
        let mut request = Vec::new();
        while !request.ends_with(b"</soap:Envelope>") {
            assert!(
                or_timeout(consumer.stream.read_buf(&mut request))
                    .await
                    .unwrap()
                    > 0
            );
        }
        let request = String::from_utf8(request).unwrap();
        assert!(
            request.starts_with("POST /events?a=1 ") && request.contains(">1</e>"),
            "{request}"
        );
        consumer
            .write(format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n"))
            .await;
    }

    client
        .call(&subscription, "<Unsubscribe/>")
        .await
        .expect("200", "UnsubscribeResponse");
    server.wait_for_consumers(0).await;
}

#[tokio::test]
async fn unreachable_consumer_is_retried_without_a_redelivery() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("https://{}", listener.local_addr().unwrap());
    let server = Server::start("http", &format!("wsn.pushOrigins={origin}")).await;
    let client = Client {
        url: server.url(),
        user: None,
    };
    address(client.subscribe(&origin, "t").await);
    client.notify(&["t"]).await.expect("202", "");
    // Closing the socket fails the TLS handshake. The clock stands still, so a redelivery would
    // never happen.
    for _ in 0..2 {
        drop(or_timeout(listener.accept()).await.unwrap());
    }
}

#[tokio::test]
async fn users_need_permissions_and_cannot_reach_the_resources_of_others() {
    let app = start_application(
        "[broker]
        name = 'wsn-users'
        listen = ['http://127.0.0.1:0?wsn=true']
        users.ada = { password = 'secret', groups = ['ops'] }
        users.eve = { password = 'secret' }
        permissions.t = { topic = 't', read = ['ops'], write = ['ops'], admin = ['ops'] }",
    )
    .await;
    let url = app.listen_urls().remove(0);
    let [nobody, ada, eve] =
        [None, Some("ada"), Some("eve")].map(|user| Client { url: &url, user });
    nobody.notify(&["t"]).await.expect("401", "");
    let pull_point = address(ada.call("/wsn", "<CreatePullPoint/>").await);
    let subscription = address(ada.subscribe(&pull_point, "t").await);

    eve.notify(&["t"]).await.expect("403", "");
    eve.subscribe(&address(eve.call("/wsn", "<CreatePullPoint/>").await), "t")
        .await
        .expect("403", "");
    eve.call(&pull_point, "<GetMessages/>")
        .await
        .expect("500", "ResourceUnknownFault");
    eve.call(&subscription, "<Unsubscribe/>")
        .await
        .expect("500", "ResourceUnknownFault");
    ada.notify(&["t", "other"]).await.expect("403", "");
    for topic in ["t,other", "queue://q", "*", "t?consumer.retroactive=true"] {
        ada.notify(&[topic])
            .await
            .expect("500", "InvalidTopicExpressionFault");
    }
    assert!(
        !ada.call(&pull_point, "<GetMessages/>")
            .await
            .expect("200", "")
            .text()
            .contains("</e>")
    );
    ada.notify(&["t", "t"]).await.expect("202", "");
    or_timeout(async {
        let mut count = 0;
        while count != 2 {
            let pulled = ada
                .call(&pull_point, "<GetMessages/>")
                .await
                .expect("200", "");
            count += pulled.text().matches("</e>").count();
        }
    })
    .await;
    app.stop().await;
}
