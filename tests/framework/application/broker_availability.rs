//! Tests application startup with an external broker, with a missing broker, and with a broker that
//! rejects a listener.

use std::time::Duration;

use corriere::core::{Clock, Connection, ConnectionFactory};
use corriere::prelude::*;
use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_store::MemoryStore;
use corriere_tests::log_capture::LogCapture;
use tokio::time::timeout;

use crate::{application, startup_errors};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

#[jms_listener(queue = "anywhere")]
async fn on_anything(_text: String) {}

fn broker(name: &str) -> Broker {
    Broker::start(
        name,
        BrokerConfig::default(),
        std::sync::Arc::new(MemoryStore),
        Clock::system(),
    )
    .unwrap()
}

#[tokio::test]
async fn startup_fails_if_a_vm_url_refers_to_an_unknown_broker() {
    let text = "[broker]\nname = \"harbour\"\n[connection_factories.main]\nurl = \"vm://harbor\"";
    let errors = timeout(
        TEST_TIMEOUT,
        startup_errors(application(text).listeners([on_anything::DEF])),
    )
    .await
    .unwrap();
    assert_eq!(errors.len(), 1, "{errors:?}");
    let expected = "`connection_factories.main.url` (config.toml:4:7): unknown local broker `harbor` (did you mean \
         `harbour`?)";
    assert!(errors[0].starts_with(expected), "{errors:?}");

    let factory = ConnectionFactory::from_url("vm://missing").unwrap();
    let errors = startup_errors(
        application("")
            .connection_factory("extra", factory)
            .listeners([]),
    )
    .await;
    assert!(
        errors[0].starts_with("`connection_factories.extra`"),
        "{errors:?}"
    );
}

#[tokio::test]
async fn startup_does_not_wait_for_external_broker() {
    let external = broker("elsewhere");
    let factory = ConnectionFactory::from_url("vm://elsewhere?jms.clientID=taken").unwrap();
    let holder = factory.create_connection().await.unwrap();
    let text = "[broker]\nname = \"own\"\n[connection_factories.other]\nurl = \"vm://elsewhere?jms.clientID=taken\"";
    let app = timeout(
        TEST_TIMEOUT,
        application(text).listeners([on_anything::DEF]).start(),
    )
    .await
    .unwrap()
    .unwrap();
    assert_eq!(
        app.listener_registry().all()[0].status().subscribed,
        0,
        "external broker should reject the client id"
    );

    // The container keeps retrying and connects once the client id is free.
    holder.close().await.unwrap();
    timeout(TEST_TIMEOUT, app.listener_registry().all()[0].ready())
        .await
        .unwrap();
    timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
    external.stop();
}

const REMOTE: &str = "connection_factories.main.url = 'tcp://127.0.0.1:1'\n";

#[tokio::test]
async fn embedded_broker_starts_only_if_something_uses_it() {
    let (log, _guard) = LogCapture::capture();
    for (keys, is_started) in [
        ("", false),
        ("broker.listen = ['tcp://127.0.0.1:0']", true),
        (
            "connection_factories.own.url = 'vm://spare?jms.sendTimeout=5'",
            true,
        ),
    ] {
        let app = application(&format!("{REMOTE}broker.name = 'spare'\n{keys}")).listeners([]);
        let app = app.start().await.unwrap();
        assert_eq!(app.broker().is_ok(), is_started, "{keys}");
        app.stop().await;
    }
    assert_eq!(log.lines_with("broker `spare` is not started"), 1);
}

#[tokio::test]
async fn redelivery_settings_of_a_broker_without_consumers_fail_startup() {
    for keys in [
        "broker.redelivery.maximum_redeliveries = -1",
        "broker.dead_letter_strategy = 'shared'",
        "broker.policies.all = { queue = '>', redelivery.maximum_redeliveries = -1 }",
    ] {
        let builder = |more: &str| application(&format!("{REMOTE}{keys}\n{more}")).listeners([]);
        // A console is no consumer.
        for more in ["", "broker.admin = '127.0.0.1:0'"] {
            let errors = startup_errors(builder(more)).await;
            let is_advice =
                |error: &String| error.starts_with("`broker.") && error.contains("`[listeners]`");
            assert!(errors.iter().any(is_advice), "{errors:?}");
        }
        builder("broker.listen = ['tcp://127.0.0.1:0']")
            .check()
            .unwrap();
    }
}

#[tokio::test]
#[should_panic(expected = "`[listeners]`")]
async fn test_kit_refuses_the_redelivery_settings_of_an_unused_broker() {
    let app = TestApp::new()
        .config(REMOTE)
        .set("broker.redelivery.maximum_redeliveries", 1);
    app.listeners([]).start().await;
}

/// Opens a connection so that the factory's client id is already in use when the listeners start.
#[corriere::bean(type = "client_id_holder")]
async fn hold_client_id(factory: Bean<ConnectionFactory>) -> Result<Connection, Error> {
    Ok(factory.create_connection().await?)
}

#[tokio::test]
async fn startup_fails_if_the_embedded_broker_rejects_a_listener() {
    let text = "[broker]\nname = \"strict\"\n[connection_factories.main]\nurl = \"vm://strict/?jms.clientID=same\"\n\
         [beans.holder]\ntype = \"client_id_holder\"";
    let errors = timeout(
        TEST_TIMEOUT,
        startup_errors(application(text).listeners([on_anything::DEF])),
    )
    .await
    .unwrap();
    assert!(
        errors[0].contains("cannot receive from the embedded broker"),
        "{errors:?}"
    );
    assert!(errors[0].contains("`same`"), "{errors:?}");
    // The failed application has released the broker name.
    broker("strict").stop();
}
