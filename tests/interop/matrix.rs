//! Tests that every body type passes between every pair of protocols, through one `auto://` port.
//!
//! Each protocol has its own queue and third-party client. A client sends the six sample bodies to every
//! queue. It then prints one line per message in its own queue: the correlation id (which names the sender),
//! the type, the priority, the `region` property, the body type and the content.

use std::process::Command;

use corriere_tests::admin_client::admin_application;
use corriere_tests::java;

use crate::external::{address, output_of};

const PROTOCOLS: [&str; 5] = ["openwire", "amqp", "stomp", "websocket", "rest"];
const BODIES: [&str; 6] = [
    "text caffè ☕",
    "bytes 00ff0a",
    r#"map {"item":"tea","quantity":2}"#,
    r#"stream ["tea",2,true]"#,
    // The Java serialization of the string "tea", followed by the reset marker that ActiveMQ appends.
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

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, ActiveMQ's client, python3-qpid-proton, python3-stomp and python3-websocket"]
async fn every_body_type_can_be_sent_from_any_protocol_to_any_other() {
    let app = admin_application("listen = ['auto://127.0.0.1:0']").start().await.unwrap();
    let address = address(&app, "auto");
    for sender in PROTOCOLS {
        run(sender, &address, "send");
    }
    let expected = PROTOCOLS.map(|sender| BODIES.map(|body| format!("{sender} order 7 eu {body}"))).concat();
    for receiver in PROTOCOLS {
        assert_eq!(run(receiver, &address, "receive").lines().collect::<Vec<_>>(), expected, "{receiver}");
    }
    app.stop().await;
}
