//! Tests of users, permissions and TLS. The brokers are started from an application configuration.

mod authentication;
mod permissions;
mod quotas;
mod routing;
mod tls;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere::config::Document;
use corriere_activemq::structures::ConnectionInfo;
use corriere_core::provider::Password;
use corriere_core::{Connection, ConnectionFactory, JmsError};
use corriere_tests::application_helpers::application_from;

use crate::openwire::peer::Peer;

const EXAMPLE: &str = include_str!("../../../../examples/secure_broker/config.toml");
const PASSWORD: &str = "hunter2";

/// Starts a broker. `keys` is TOML text to append to the `[broker]` configuration table.
async fn start(name: &str, keys: &str) -> Application {
    let document =
        Document::from_text("config.toml", &format!("[broker]\nname = '{name}'\n{keys}")).unwrap();
    application_from(document)
        .listeners([])
        .start()
        .await
        .unwrap()
}

/// Starts the `secure_broker` example on a free port, with `name` as the broker name.
async fn start_example(name: &str) -> Application {
    let variables =
        ["SYSTEM_PASSWORD", "USER_PASSWORD", "GUEST_PASSWORD"].map(|name| (name, PASSWORD));
    let builder = application_from(
        Document::from_text("config.toml", EXAMPLE)
            .unwrap()
            .with_environment(variables),
    )
    .set("broker.name", name)
    .set("broker.listen", vec!["tcp://127.0.0.1:0"])
    .set("broker.redelivery.maximum_redeliveries", 0)
    .listeners([]);
    let report = builder.check().unwrap();
    assert!(!format!("{report} {report:?}").contains(PASSWORD));
    builder.start().await.unwrap()
}

async fn connect(app: &Application, options: &str) -> Result<Connection, JmsError> {
    let connection = ConnectionFactory::from_url(&format!("{}?{options}", app.listen_urls()[0]))?
        .create_connection()
        .await?;
    connection.start()?;
    Ok(connection)
}

async fn connect_as(app: &Application, user: &str) -> Result<Connection, JmsError> {
    connect(
        app,
        &format!("jms.userName={user}&jms.password={PASSWORD}&jms.clientID=shop"),
    )
    .await
}

async fn peer(app: &Application) -> Peer {
    Peer::handshake(
        app.listen_urls()[0]
            .trim_start_matches("tcp://")
            .parse()
            .unwrap(),
    )
    .await
}

fn login(peer: &Peer, user: &str) -> ConnectionInfo {
    ConnectionInfo {
        user_name: Some(user.into()),
        password: Some(Password(PASSWORD.into())),
        ..peer.connection_info()
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl ToString>, expected: &str) {
    let error = result.err().map(|error| error.to_string());
    assert!(
        error.as_ref().is_some_and(|error| error.contains(expected)),
        "expected `{expected}`, got {error:?}"
    );
}
