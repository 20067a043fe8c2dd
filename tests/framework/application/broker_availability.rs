//! Tests application startup with an external broker, with a missing broker, and with a broker that rejects a
//! listener.

use std::time::Duration;

use corriere::core::{Clock, Connection, ConnectionFactory};
use corriere::prelude::*;
use corriere_broker::{Broker, BrokerConfig};
use corriere_store::MemoryStore;
use tokio::time::timeout;

use crate::{application, startup_errors};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

#[jms_listener(queue = "anywhere")]
async fn on_anything(_text: String) {}

fn broker(name: &str) -> Broker {
    Broker::start(name, BrokerConfig::default(), std::sync::Arc::new(MemoryStore), Clock::system()).unwrap()
}

#[tokio::test]
async fn startup_fails_if_a_vm_url_refers_to_an_unknown_broker() {
    let text = "[broker]\nname = \"harbour\"\n[connection_factories.main]\nurl = \"vm://harbor\"";
    let errors =
        timeout(TEST_TIMEOUT, startup_errors(application(text).listeners([on_anything::DEF]))).await.unwrap();
    assert_eq!(errors.len(), 1, "{errors:?}");
    let expected = "`connection_factories.main.url` (config.toml:4:7): unknown local broker `harbor` (did you mean \
         `harbour`?)";
    assert!(errors[0].starts_with(expected), "{errors:?}");

    let factory = ConnectionFactory::from_url("vm://missing").unwrap();
    let errors = startup_errors(application("").connection_factory("extra", factory).listeners([])).await;
    assert!(errors[0].starts_with("`connection_factories.extra`"), "{errors:?}");
}

#[tokio::test]
async fn startup_does_not_wait_for_external_broker() {
    let external = broker("elsewhere");
    let factory = ConnectionFactory::from_url("vm://elsewhere?jms.clientID=taken").unwrap();
    let holder = factory.create_connection().await.unwrap();
    let text =
        "[broker]\nname = \"own\"\n[connection_factories.other]\nurl = \"vm://elsewhere?jms.clientID=taken\"";
    let app = timeout(TEST_TIMEOUT, application(text).listeners([on_anything::DEF]).start())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(app.containers()[0].status().subscribed, 0, "external broker should reject the client id");

    // The container keeps retrying and connects once the client id is free.
    holder.close().await.unwrap();
    timeout(TEST_TIMEOUT, app.containers()[0].ready()).await.unwrap();
    timeout(TEST_TIMEOUT, app.stop()).await.unwrap();
    external.stop();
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
    let errors =
        timeout(TEST_TIMEOUT, startup_errors(application(text).listeners([on_anything::DEF]))).await.unwrap();
    assert!(errors[0].contains("cannot receive from the embedded broker"), "{errors:?}");
    assert!(errors[0].contains("`same`"), "{errors:?}");
    // The failed application has released the broker name.
    broker("strict").stop();
}
