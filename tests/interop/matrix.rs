//! Tests that messages pass between every pair of protocols, through one `auto://` port. Each
//! protocol has its own queue and third-party client.

use std::process::Command;
use std::thread;

use corriere_tests::admin_client::admin_application;
use corriere_tests::java;

use crate::external::{address, output_of};

const PROTOCOLS: [&str; 5] = ["openwire", "amqp", "stomp", "websocket", "rest"];
const BODIES: [&str; 6] = [
    "text caffè ☕",
    "bytes 00ff0a",
    r#"map {"item":"tea","quantity":2}"#,
    r#"stream ["tea",2,true]"#,
    // The Java serialization of the string "tea", followed by the reset marker that ActiveMQ
    // appends.
    "object aced000574000374656179",
    "empty ",
];

fn run(protocol: &str, address: &str, action: &str) -> String {
    let arguments = [&[protocol, address, action][..], &PROTOCOLS].concat();
    match protocol {
        "openwire" => output_of(&java::command("MatrixClient", &arguments)),
        _ => output_of(
            Command::new("/usr/bin/python3")
                .args(["-Xutf8", "interop/python/matrix_client.py"])
                .args(arguments),
        ),
    }
}

/// A client sends the six sample bodies to every queue. It then prints one line per message in its
/// own queue: the correlation id (which names the sender), the type, the priority, the `region`
/// property, the body type and the content.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, ActiveMQ's client, python3-qpid-proton, python3-stomp and python3-websocket"]
async fn every_body_type_can_be_sent_from_any_protocol_to_any_other() {
    let app = admin_application("listen = ['auto://127.0.0.1:0']")
        .start()
        .await
        .unwrap();
    let address = address(&app, "auto");
    for sender in PROTOCOLS {
        run(sender, &address, "send");
    }

    let expected = PROTOCOLS
        .map(|sender| BODIES.map(|body| format!("{sender} order 7 eu {body}")))
        .concat();
    for receiver in PROTOCOLS {
        assert_eq!(
            run(receiver, &address, "receive")
                .lines()
                .collect::<Vec<_>>(),
            expected,
            "{receiver}"
        );
    }
    app.stop().await;
}

fn round_trip_client(protocol: &str, address: &str, action: &[&str]) -> Vec<String> {
    let arguments = [&[protocol, address], action].concat();
    let output = match protocol {
        "openwire" => output_of(&java::command("RoundTripClient", &arguments)),
        _ => output_of(
            Command::new("/usr/bin/python3")
                .arg("interop/python/round_trip_client.py")
                .args(arguments),
        ),
    };
    output.lines().map(str::to_owned).collect()
}

/// A responder forwards each request to its temporary reply queue, with the request's id as the
/// correlation id. The requester checks the ids and the destination of the reply. It prints the
/// destination that the responder saw, a property and the body. The AMQP client sends a request
/// with each of the four types of id.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, ActiveMQ's client, python3-qpid-proton and python3-stomp"]
async fn ids_destinations_and_reply_addresses_survive_a_round_trip_between_any_two_protocols() {
    let app = admin_application("listen = ['auto://127.0.0.1:0']")
        .start()
        .await
        .unwrap();
    let (address, responders) = (
        &address(&app, "auto"),
        ["openwire", "amqp", "stomp", "rest"],
    );
    thread::scope(|scope| {
        for responder in responders {
            scope.spawn(move || round_trip_client(responder, address, &["serve", "6"]));
        }
        for (requester, count) in [("openwire", 1), ("amqp", 4), ("stomp", 1)] {
            let replies = round_trip_client(
                requester,
                address,
                &[&["request"][..], &responders].concat(),
            );
            assert_eq!(
                replies,
                responders
                    .map(|it| vec![format!("requests.{it} 2 tea"); count])
                    .concat(),
                "{requester}"
            );
        }
    });
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, ActiveMQ's client, python3-qpid-proton and python3-stomp"]
async fn rollback_keeps_the_order_and_flags_only_the_received_message_on_every_protocol() {
    let app = admin_application("listen = ['auto://127.0.0.1:0']")
        .start()
        .await
        .unwrap();
    for (protocol, runs) in [("openwire", 1), ("amqp", 2), ("stomp", 1)] {
        let orders = round_trip_client(protocol, &address(&app, "auto"), &["rollback"]);
        assert_eq!(orders, vec!["m0* m1 m2 m3"; runs], "{protocol}");
    }
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, ActiveMQ's client, python3-qpid-proton, python3-stomp and python3-paho-mqtt"]
async fn delayed_dead_lettered_and_routed_messages_can_be_forwarded_between_any_two_protocols() {
    let config =
        "listen = ['auto://127.0.0.1:0', 'http://127.0.0.1:0?ajax=true&wsn=true', 'xmpp://127.0.0.1:0']
        users = { ann.password = 'secret', bob.password = 'secret' }
        forwards.routed = { topic = 'routed.>', to = ['topic://to.{name}'] }
        forwards.failing = { topic = 'failing.>', to = ['queue://{name}'] }";
    let app = admin_application(config).start().await.unwrap();
    let addresses = ["auto", "http", "xmpp"].map(|scheme| address(&app, scheme));
    let client = java::command("ForwardingClient", &[&addresses[0]]);
    let mut script = Command::new("/usr/bin/python3");
    script.arg("interop/python/forwarding.py").args(&addresses);
    output_of(script.arg(client.get_program()).args(client.get_args()));
    app.stop().await;
}
