//! Tests that each client program in `examples/clients` can place an order with the example's order
//! service.

#[path = "../../examples/clients/service/listeners.rs"]
mod listeners;

use std::process::Command;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_tests::client_helpers::{queue, wait_until};

use crate::external::{address, output_of};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/clients");

async fn place_order(language: &str, scheme: &str) {
    let builder = Application::from_config(format!("{EXAMPLES}/service/config.toml"))
        .unwrap()
        .set("broker.name", format!("clients-{language}"))
        .listeners([listeners::place_order::DEF, listeners::email_customer::DEF]);
    builder.check().unwrap();
    let query = if language == "browser" {
        "?allowedOrigins=*"
    } else {
        ""
    };
    let app = builder
        .set(
            "broker.listen",
            vec![format!("{scheme}://127.0.0.1:0{query}")],
        )
        .start()
        .await
        .unwrap();

    let address = address(&app, scheme);
    let reply = match language {
        "browser" => output_of(Command::new("node").args(["interop/node/order-page.js", &address])),
        // `run.sh` would call Maven, which may download. `cargo xtask release-check` has built the
        // jar.
        "java" => output_of(Command::new("java").args([
            "-XX:TieredStopAtLevel=1",
            "-jar",
            &format!("{EXAMPLES}/java/target/order-client.jar"),
            &format!("--spring.activemq.broker-url=tcp://{address}"),
        ])),
        _ => {
            output_of(Command::new("sh").args([&format!("{EXAMPLES}/run.sh"), language, &address]))
        }
    };
    assert_eq!(
        reply.trim(),
        format!(r#"{{"customer":"{language}","total_cents":500}}"#)
    );
    let emails = || app.broker().unwrap().counts(&queue("emails")).unwrap();
    wait_until("the e-mail is sent", || emails().acknowledged == 1).await;
    app.stop().await;
}

macro_rules! clients {
    ($($test:ident: $language:literal, $scheme:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "needs the packages listed in examples/clients/README.md"]
        async fn $test() {
            place_order($language, $scheme).await;
        }
    )*};
}

clients! {
    java_client_orders_over_openwire: "java", "tcp";
    c_client_orders_over_amqp: "c", "amqp";
    cpp_client_orders_over_amqp: "cpp", "amqp";
    python_client_orders_over_amqp: "python", "amqp";
    ruby_client_orders_over_stomp: "ruby", "stomp";
    perl_client_orders_over_stomp: "perl", "stomp";
    php_client_orders_over_stomp: "php", "stomp";
    csharp_client_orders_over_rest: "csharp", "http";
    browser_orders_over_websocket: "browser", "ws";
}
