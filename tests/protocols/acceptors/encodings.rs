//! Tests of bodies that have a byte order mark or a declared charset.

use crate::acceptors::clients::{Frame, Peer};
use crate::acceptors::server::Server;

const QUEUE: &str = "/api/message/q?type=queue";

async fn post(server: &Server, path: &str, content_type: &str, body: &[u8]) -> Frame {
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: {content_type}\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    let mut peer = Peer::open(server.url()).await;
    peer.write([head.as_bytes(), body].concat()).await;
    peer.read().await
}

async fn receive(server: &Server) -> Frame {
    let request = format!("GET {QUEUE}&readTimeout=0");
    Peer::open(server.url()).await.http(&request, &[], "").await
}

#[tokio::test]
async fn rest_keeps_text_that_needs_decoding_as_bytes() {
    let server = Server::start("http", "").await;
    for (content_type, body, expected) in [
        ("text/plain; charset=UTF-16LE", "h\0i\0", "bytes"),
        ("text/plain", "\u{feff}hi", "bytes"),
        ("text/plain; charset=ISO-8859-1", "hi", "text"),
    ] {
        post(&server, QUEUE, content_type, body.as_bytes()).await;
        let received = receive(&server).await.expect("200", body);
        assert_eq!(received.header("amq-msg-type"), expected, "{content_type}");
    }
}

#[tokio::test]
async fn stomp_keeps_text_that_needs_decoding_as_bytes() {
    let server = Server::start("stomp", "").await;
    let mut peer = Peer::stomp(server.url()).await;
    // These bytes are valid UTF-8, but mean `茅` in GBK.
    peer.send("/queue/q\ncontent-type:text/plain;charset=GBK", &["é"])
        .await;
    peer.subscribe("/queue/q").await;
    assert_eq!(peer.message("é").await.header("content-length"), "2");
}

#[tokio::test]
async fn forms_and_maps_are_read_in_their_charset() {
    let server = Server::start("http", "").await;
    let form = "application/x-www-form-urlencoded; charset=ISO-8859-1";
    post(&server, QUEUE, form, b"body=K%F6ln").await;
    receive(&server).await.expect("200", "Köln");

    let map = format!("{QUEUE}&amq-msg-type=map");
    let json = "application/json; charset=ISO-8859-1";
    post(&server, &map, json, b"{\"city\":\"K\xf6ln\"}").await;
    receive(&server).await.expect("200", "Köln");
}

#[tokio::test]
async fn notification_request_is_read_in_its_charset() {
    let server = Server::start("http", "wsn=true").await;
    let envelope = b"<s:Envelope xmlns:s='http://schemas.xmlsoap.org/soap/envelope/'><s:Body>\
        <Notify xmlns='http://docs.oasis-open.org/wsn/b-2'><NotificationMessage><Topic>t</Topic>\
        <Message><city>K\xf6ln</city></Message></NotificationMessage></Notify>\
        </s:Body></s:Envelope>";
    let response = post(&server, "/wsn", "text/xml; charset=ISO-8859-1", envelope).await;
    response.expect("202", "");
    let response = post(&server, "/wsn", "text/xml", envelope).await;
    response.expect("500", "not valid UTF-8");
}
