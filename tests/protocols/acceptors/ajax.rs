//! Tests of the `amq.js` protocol.

use std::time::Duration;

use corriere::broker::BrokerAccess;
use corriere_broker::internal::BrokerInternals;
use corriere_tests::client_helpers::wait_until;

use crate::acceptors::clients::{Frame, Peer};
use crate::acceptors::listening::{ANN, BOB, start};
use crate::acceptors::server::Server;

const FORM: &str = "content-type: application/x-www-form-urlencoded";
const SESSION: &str = "cookie: other=ü; amq-session=s";
const LISTEN: &str = "destination=queue://q&message=id&type=listen";

async fn post(url: &str, headers: &[&str], form: &str) -> Frame {
    Peer::open(url)
        .await
        .http("POST /amq", &[headers, &[FORM, SESSION]].concat(), form)
        .await
}

async fn poll(url: &str, headers: &[&str], query: &str) -> Frame {
    Peer::open(url)
        .await
        .http(
            &format!("GET /amq?d=1&r=0.5&{query}"),
            &[headers, &[SESSION]].concat(),
            "",
        )
        .await
}

/// Returns the `response` elements.
fn elements(response: &Frame) -> &str {
    response
        .text()
        .split_once('>')
        .unwrap()
        .1
        .strip_suffix("</ajax-response>")
        .unwrap()
}

fn returned_cookie(response: &Frame) -> String {
    format!(
        "cookie: {}",
        response.header("set-cookie").split(';').next().unwrap()
    )
}

#[tokio::test]
async fn only_a_command_starts_a_session() {
    let server = Server::start("http", "ajax=true").await;
    let mut page = Peer::open(server.url()).await;
    let first = page
        .http("GET /amq?timeout=1", &[], "")
        .await
        .expect("200", "listeners='0'");
    assert_eq!(
        (first.header("content-type"), first.get("set-cookie")),
        ("text/xml; charset=utf-8", None)
    );

    let listening = page
        .http("POST /amq", &[FORM], LISTEN)
        .await
        .expect("200", "");
    assert!(
        listening
            .header("set-cookie")
            .ends_with("; HttpOnly; SameSite=Strict")
    );
    page.http("GET /amq?timeout=0", &[&returned_cookie(&listening)], "")
        .await
        .expect("200", "listeners='1'");
}

#[tokio::test]
async fn form_can_hold_a_burst_of_commands_and_a_large_response_has_a_short_receipt() {
    let server = Server::start("http", "ajax=true").await;
    let text = "x".repeat(200);
    let sends: String = (1..=400)
        .map(|n| format!("&d{n}=queue://q&m{n}={text}&t{n}=send"))
        .collect();
    post(
        server.url(),
        &[],
        &format!(
            "destination=queue://q&message={}&type=send{sends}",
            text.repeat(10)
        ),
    )
    .await
    .expect("200", "");
    wait_until("the messages", || server.stats("q").pending == 401).await;
    post(server.url(), &[], LISTEN).await.expect("200", "");
    assert!(
        poll(server.url(), &[], "")
            .await
            .header("set-cookie")
            .contains("Max-Age=4;")
    );
}

#[tokio::test]
async fn waiting_poll_gets_the_matching_messages_of_a_later_listener() {
    let server = Server::start("http", "ajax=true").await;
    let url = server.url();
    let commands = async {
        let listen = "destination=t&message=a&type=listen&d1=channel://q&m1=b&t1=listen";
        post(url, &["selector: n = 2"], listen)
            .await
            .expect("200", "<ajax-response>");
        for n in [1, 2] {
            post(
                url,
                &[],
                &format!("destination=topic://t&message={n}&type=send&n={n}"),
            )
            .await
            .expect("200", "");
        }
    };
    let (response, ()) = tokio::join!(poll(url, &[], ""), commands);
    assert_eq!(
        elements(&response),
        "<response id='a' destination='topic://t'>2</response>"
    );

    poll(url, &[], "timeout=0&clientId=other")
        .await
        .expect("200", "listeners='0'");
    post(url, &[], "destination=queue://q&message=b&type=unlisten")
        .await
        .expect("200", "");
    server.wait_for_consumers(1).await;
}

#[tokio::test]
async fn messages_stay_in_their_queue_until_a_poll_returns_their_receipt() {
    let server = Server::start("http", "ajax=true").await;
    let url = server.url();
    post(url, &[], &format!("{LISTEN}&d1=queue://q&m1=order&t1=send"))
        .await
        .expect("200", "");
    let lost = poll(url, &[], "").await.expect("200", ">order<");
    assert!(lost.header("set-cookie").contains("Max-Age=60;"));
    assert_eq!(elements(&poll(url, &[], "timeout=0").await), "");
    server.clock.advance(Duration::from_secs(10));
    poll(url, &[], "").await.expect("200", ">order<");

    // The receipt of an earlier response does not count.
    poll(url, &[&returned_cookie(&lost)], "timeout=0")
        .await
        .expect("200", "");
    server.clock.advance(Duration::from_secs(10));
    poll(url, &[], "").await.expect("200", ">order<");

    // Neither does a client that disappears take the message with it.
    wait_until("the session to expire", || {
        server.clock.advance(Duration::from_secs(61));
        server.broker.consumers().is_empty()
    })
    .await;
    assert_eq!(server.stats("q").acknowledged, 0);
    post(url, &[], LISTEN).await.expect("200", "");
    server.clock.advance(Duration::from_secs(10));
    let received = poll(url, &[], "").await.expect("200", ">order<");
    poll(url, &[&returned_cookie(&received)], "timeout=0")
        .await
        .expect("200", "");
    wait_until("the acknowledgement", || {
        server.stats("q").acknowledged == 1
    })
    .await;
}

#[tokio::test]
async fn browser_confirms_a_large_response_with_the_tag_in_its_cache() {
    let server = Server::start("http", "ajax=true").await;
    let (url, text) = (server.url(), "x".repeat(2048));
    let browser_poll = async |cached_tag: &str, query: &str| {
        let redirect = poll(
            url,
            &["user-agent: Gecko", "sec-fetch-site: same-origin"],
            query,
        )
        .await;
        assert_eq!(
            redirect.expect("307", "").header("location"),
            "?redirected=true"
        );
        let condition = format!("if-none-match: {cached_tag}");
        Peer::open(url)
            .await
            .http("GET /amq?redirected=true", &[SESSION, &condition], "")
            .await
    };
    post(
        url,
        &[],
        &format!("{LISTEN}&d1=queue://q&m1={text}&t1=send"),
    )
    .await
    .expect("200", "");
    let earlier_tag = "W/\"earlier\"";
    let cut = browser_poll(earlier_tag, "timeout=25000")
        .await
        .expect("200", &text);
    assert_eq!(
        cut.header("cache-control"),
        "private, no-cache, must-revalidate"
    );
    assert_eq!(
        browser_poll(earlier_tag, "timeout=0")
            .await
            .header("cache-control"),
        "no-store"
    );

    server.clock.advance(Duration::from_secs(10));
    let complete = browser_poll(earlier_tag, "timeout=25000")
        .await
        .expect("200", &text);
    browser_poll(complete.header("etag"), "timeout=0")
        .await
        .expect("200", "");
    wait_until("the acknowledgement", || {
        server.stats("q").acknowledged == 1
    })
    .await;
}

#[tokio::test]
async fn response_holds_at_most_100_messages_and_a_parameter_can_confirm_it() {
    let server = Server::start("http", "ajax=true").await;
    let sends: String = (1..=101)
        .map(|n| format!("&d{n}=queue://q&m{n}={n}&t{n}=send"))
        .collect();
    post(server.url(), &[], &format!("{LISTEN}{sends}&session=own"))
        .await
        .expect("200", "");
    let (mut receipt, mut bodies) = (String::new(), Vec::new());
    while bodies.len() < 101 {
        let response = poll(server.url(), &[], &format!("session=own&receipt={receipt}")).await;
        let before = bodies.len();
        for element in elements(&response).split_terminator("</response>") {
            bodies.push(element.split_once('>').unwrap().1.parse::<usize>().unwrap());
        }
        assert!((1..=100).contains(&(bodies.len() - before)));
        wait_until("the acknowledgements", || {
            server.stats("q").acknowledged == before as u64
        })
        .await;
        receipt = response.text().split('\'').nth(1).unwrap().to_owned();
    }
    assert_eq!(bodies, Vec::from_iter(1..=101));
}

#[tokio::test]
async fn only_a_well_formed_body_is_inserted_as_xml() {
    let server = Server::start("http", "ajax=true").await;
    let url = server.url();
    post(url, &[], "destination=queue://q&message='><&type=listen")
        .await
        .expect("200", "");
    let mut cookie = "a: b".to_owned();
    for (body, expected) in [
        ("<?xml version='1.0'?><a b='c'>d</a>", "><a b='c'>d</a>"),
        (
            "</response><response>%26",
            ">&lt;/response&gt;&lt;response&gt;&amp;",
        ),
        ("<!DOCTYPE a><a/>", ">&lt;!DOCTYPE a&gt;&lt;a/&gt;"),
        ("<ajax-response/>", ">&lt;ajax-response/&gt;"),
        ("%00", " encoding='base64'>AA=="),
    ] {
        post(
            url,
            &[],
            &format!("destination=queue://q&message={body}&type=send"),
        )
        .await
        .expect("200", "");
        let response = poll(url, &[&cookie], "").await;
        let start = "<response id='&#39;&gt;&lt;' destination='queue://q'";
        assert_eq!(elements(&response), format!("{start}{expected}</response>"));
        assert!(
            response
                .header("content-security-policy")
                .contains("sandbox")
        );
        cookie = returned_cookie(&response);
    }
}

#[tokio::test]
async fn invalid_and_cross_site_requests_have_no_effect() {
    let disabled = Server::start("http", "").await;
    post(disabled.url(), &[], LISTEN).await.expect("404", "");
    let server = Server::start("http", "ajax=true&maximumConsumers=1").await;
    let (url, send) = (server.url(), "destination=queue://q&message=m&type=send");
    for (form, expected) in [
        (
            format!("{send}&d1=q&m1=m&t1=publish"),
            "`send`, `listen` or `unlisten`",
        ),
        (format!("{send}&d1=q"), "`d1`, `m1`, `t1`"),
        (
            format!("{send}&clientId={}", "x".repeat(300)),
            "limit of 256 bytes",
        ),
        (format!("{LISTEN}&selecter=x"), "unknown parameter"),
    ] {
        post(url, &[], &form).await.expect("400", expected);
    }

    post(url, &["origin: https://evil.example"], send)
        .await
        .expect("403", "not allowed");
    poll(url, &["sec-fetch-site: cross-site"], "")
        .await
        .expect("403", "");
    poll(url, &["user-agent: Gecko"], "")
        .await
        .expect("403", "");
    poll(
        url,
        &["user-agent: Gecko", "x-requested-with: XMLHttpRequest"],
        "timeout=0&receipt=none",
    )
    .await
    .expect("200", "");
    post(url, &[], LISTEN)
        .await
        .expect("503", "maximumConsumers");
    assert_eq!(
        (server.stats("q").pending, server.broker.consumers().len()),
        (0, 0)
    );
}

#[tokio::test]
async fn sessions_belong_to_their_user_and_permissions_apply() {
    let keys = "listen = ['http://127.0.0.1:0?ajax=true']\nusers.ann = { password = 'secret', groups = ['shop'] }\n\
                users.bob = { password = 'secret' }\npermissions.q = { queue = 'q', read = ['shop'], write = ['shop'] }";
    let app = start("ajax-users", keys).await.unwrap();
    let (url, send) = (
        &app.listen_urls()[0],
        "destination=queue://q&message=order&type=send",
    );
    for form in [LISTEN, send] {
        for (credentials, status) in [("a: b", "401"), (BOB, "403"), (ANN, "200")] {
            post(url, &[credentials], form).await.expect(status, "");
        }
    }

    poll(url, &[BOB], "timeout=0")
        .await
        .expect("200", "listeners='0'></ajax-response>");
    poll(url, &[ANN], "").await.expect("200", ">order<");
    for (query, status) in [("", "413"), ("?destination=queue://q", "403")] {
        let mut large = Peer::open(url).await;
        large
            .write(format!(
                "POST /amq{query} HTTP/1.1\r\n{BOB}\r\n{FORM}\r\ncontent-length: 90000000\r\n\r\n"
            ))
            .await;
        large.read().await.expect(status, "");
    }
}
