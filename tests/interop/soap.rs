//! Tests SOAP over JMS with Apache Axis, and WS-Notification with zeep.

use std::process::Command;
use std::sync::{Arc, Mutex};

use corriere::prelude::*;
use corriere_tests::application_helpers::{application_builder, start_application};
use corriere_tests::client_helpers::wait_until;
use tokio::net::TcpListener;
use tokio::task::spawn_blocking;

use crate::external::{address, output_of};

/// The jars in `/usr/share/java` that Axis and the ActiveMQ client need.
const JARS: &str = "axis axis-jaxrpc axis-saaj commons-discovery commons-logging wsdl4j activemq-client hawtbuf \
                    geronimo-jms_1.1_spec geronimo-j2ee-management-1.1-spec slf4j-api slf4j-nop";

#[derive(Deserialize)]
struct GetQuote {
    item: String,
    quantity: u32,
}

#[derive(Serialize)]
struct GetQuoteResponse {
    #[serde(rename = "@xmlns")]
    namespace: &'static str,
    quote: String,
}

#[jms_listener(queue = "quotes", message_converter = "soap")]
async fn get_quote(request: GetQuote) -> Result<GetQuoteResponse, ListenerError> {
    match request.item.as_str() {
        "unknown" => Err(ListenerError::reject("no such item")),
        "crash" => Err(ListenerError::dead_letter("a secret")),
        item => Ok(GetQuoteResponse {
            namespace: "urn:quotes",
            quote: format!("{} x {item}", request.quantity),
        }),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Axis; run `cargo xtask release-check slow`"]
async fn axis_gets_replies_and_faults_from_a_listener() {
    let config = "[broker]\nname = 'axis'\nlisten = ['tcp://127.0.0.1:0']";
    let app = application_builder(config)
        .listeners([get_quote::DEF])
        .start()
        .await
        .unwrap();

    // `cargo xtask interop` builds this jar in the target directory.
    let transport = corriere_tests::target_dir::root().join("axis-jms.jar");
    let mut jars: Vec<_> = JARS
        .split(' ')
        .map(|jar| format!("/usr/share/java/{jar}.jar"))
        .collect();
    jars.push(transport.display().to_string());
    let mut java = Command::new("java");
    java.arg("-cp")
        .arg(jars.join(":"))
        .arg("interop/java/axis/AxisClient.java");
    java.arg(format!("tcp://{}", address(&app, "tcp")));
    let expected = [("Client", "Server"), ("Sender", "Receiver")].map(|(sender, receiver)| {
        format!(
            "3 x tea & <milk>\n{sender}: no such item\n\
             {receiver}: the request could not be processed; see the responder's log\n\
             MustUnderstand: header `Signature` is not supported\n"
        )
    });
    assert_eq!(
        spawn_blocking(move || output_of(&java)).await.unwrap(),
        expected.concat()
    );
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and zeep; run `cargo xtask release-check slow`"]
async fn zeep_publishes_subscribes_and_pulls_notifications() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let pushed = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&pushed);
    let record = move |body: String| {
        recorded.lock().unwrap().push(body);
        std::future::ready(())
    };
    let consumer = axum::Router::new().route("/events", axum::routing::post(record));
    tokio::spawn(async move { axum::serve(listener, consumer).await });

    let config = format!(
        "[broker]\nname = 'zeep'\nlisten = ['http://127.0.0.1:0?wsn.pushOrigins={origin}']"
    );
    let app = start_application(&config).await;
    let mut python = Command::new("/usr/bin/python3");
    python
        .arg("interop/python/wsn_client.py")
        .arg(address(&app, "http"))
        .arg(format!("{origin}/events"));
    spawn_blocking(move || output_of(&python)).await.unwrap();
    wait_until("all notifications are pushed", || {
        pushed.lock().unwrap().len() >= 4
    })
    .await;
    let pushed = pushed.lock().unwrap().clone();
    for version in ["schemas.xmlsoap.org/soap/envelope", "2003/05/soap-envelope"] {
        let bodies: Vec<_> = pushed
            .iter()
            .filter(|body| body.contains(version))
            .collect();
        assert!(
            bodies[0].contains("tea &amp; &lt;milk&gt;") && bodies[1].contains("Köln"),
            "{bodies:?}"
        );
    }
    app.stop().await;
}
