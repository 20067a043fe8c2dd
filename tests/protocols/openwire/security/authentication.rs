use std::time::Duration;

use corriere_broker_net::security::{AuthenticationError, Security, SecurityOptions, User, Users};
use corriere_broker_net::{Network, NetworkOptions};
use corriere_broker_openwire::acceptor::AcceptorOptions;
use corriere_core::{AcknowledgeMode, Message, SendOptions};
use corriere_tests::client_helpers::{next, queue, send_text, wait_until};
use futures_util::future::join_all;

use super::*;
use crate::openwire::server::{Server, broker_config};

fn users(entries: &[(&str, &str)]) -> Users {
    let mut users = Users::default();
    for (name, password) in entries {
        users
            .insert(name, User::new(password, Vec::new()).unwrap())
            .unwrap();
    }
    users
}

fn network_options(options: SecurityOptions) -> NetworkOptions {
    NetworkOptions {
        security: Some(Security::new(options).unwrap()),
        ..NetworkOptions::default()
    }
}

#[tokio::test]
async fn all_invalid_credentials_get_the_same_security_error() {
    let app = start_example("credentials").await;
    connect_as(&app, "user").await.unwrap();
    let long = format!("jms.userName=user&jms.password={}", "x".repeat(8_192));
    for options in [
        "jms.userName=user&jms.password=x",
        "jms.userName=eve&jms.password=hunter2",
        "jms.userName=user",
        "",
        &long,
    ] {
        assert_eq!(
            connect(&app, options).await.unwrap_err().to_string(),
            "access denied: user name or password is invalid"
        );
    }
}

#[tokio::test]
async fn failed_logins_are_throttled_per_user_and_address() {
    let users = users(&[("ada", PASSWORD), ("bob", PASSWORD)]);
    let network = Network::new(network_options(SecurityOptions {
        users,
        ..SecurityOptions::default()
    }));
    let wrong: Vec<_> = (0..50).map(|number| format!("wrong {number}")).collect();
    let attempt = |user, password, host: u8| {
        network.authenticate(Some(user), Some(password), [10, 0, 0, host].into())
    };
    assert!(
        join_all((0..50).map(|_| attempt("ada", PASSWORD, 1)))
            .await
            .iter()
            .all(Result::is_ok)
    );

    let guesses = join_all(wrong.iter().map(|guess| attempt("ada", guess, 1))).await;
    assert!(
        guesses
            .iter()
            .any(|result| matches!(result, Err(AuthenticationError::Throttled)))
    );
    attempt("ada", PASSWORD, 2).await.unwrap();
    attempt("bob", PASSWORD, 1).await.unwrap();
}

#[tokio::test]
async fn client_that_never_authenticates_is_disconnected() {
    let authentication_timeout = Duration::from_millis(20);
    let network = Network::new(NetworkOptions {
        authentication_timeout,
        ..network_options(SecurityOptions::default())
    });
    let options = AcceptorOptions {
        network,
        ..AcceptorOptions::default()
    };
    let server = Server::start_with(
        "?wireFormat.maxInactivityDurationInitalDelay=3600000",
        broker_config(),
        options,
    )
    .await;
    Peer::connect(server.acceptor.local_address())
        .await
        .read_to_end()
        .await;
}

#[tokio::test]
async fn jmsx_user_id_is_set_only_from_an_authenticated_user_name() {
    let mixed = "allow_anonymous = true\nusers.ada.password = 'hunter2'";
    let ada = "jms.userName=ada&jms.password=hunter2";
    for (keys, credentials, expected) in [
        ("", ada, None),
        (mixed, "", None),
        (mixed, ada, Some("ada")),
    ] {
        let app = start(
            "user-id",
            &format!("listen = ['nio://127.0.0.1:0']\n{keys}"),
        )
        .await;
        let connection = connect(&app, credentials).await.unwrap();
        let session = connection
            .create_session(AcknowledgeMode::Auto)
            .await
            .unwrap();
        let mut message = Message::from_text("hello");
        message.set_property("JMSXUserID", "forged").unwrap();
        session
            .send(&queue("orders"), &message, &SendOptions::default())
            .await
            .unwrap();
        let delivery = next(&session.create_consumer(&queue("orders")).await.unwrap()).await;
        assert_eq!(
            delivery
                .message()
                .property::<String>("JMSXUserID")
                .unwrap()
                .as_deref(),
            expected
        );
        app.stop().await;
    }
}

#[tokio::test]
async fn changes_to_the_users_file_apply_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("users.toml");
    users(&[("removed", PASSWORD), ("rotated", PASSWORD)])
        .save(&path)
        .unwrap();
    let app = start(
        "reload",
        &format!("listen = ['tcp://127.0.0.1:0']\nusers_file = {path:?}"),
    )
    .await;
    let removed = connect_as(&app, "removed").await.unwrap();
    let rotated = connect_as(&app, "rotated").await.unwrap();
    users(&[("added", PASSWORD), ("rotated", "new")])
        .save(&path)
        .unwrap();
    wait_until("the removed user is disconnected", || !removed.is_open()).await;
    for user in ["removed", "rotated"] {
        assert_fails(connect_as(&app, user).await, "password is invalid");
    }

    connect_as(&app, "added").await.unwrap();
    connect(&app, "jms.userName=rotated&jms.password=new")
        .await
        .unwrap();
    let session = rotated.create_session(AcknowledgeMode::Auto).await.unwrap();
    send_text(&session, &queue("orders"), "still connected").await;
}

#[tokio::test]
async fn invalid_users_file_leaves_the_previous_users_in_effect() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("users.toml");
    users(&[("ada", PASSWORD)]).save(&path).unwrap();
    let network = Network::new(network_options(SecurityOptions {
        users_file: Some(path.clone()),
        ..SecurityOptions::default()
    }));
    let attempt = || network.authenticate(Some("ada"), Some(PASSWORD), [10, 0, 0, 1].into());
    for (text, error) in [("", "the file is empty"), ("[users.ada", "line 1")] {
        std::fs::write(&path, text).unwrap();
        assert_fails(network.reload_users(), error);
        attempt().await.unwrap();
    }
    Users::default().save(&path).unwrap();
    network.reload_users().unwrap();
    attempt().await.unwrap_err();
}

#[test]
fn unsafe_or_incomplete_security_settings_fail_validation() {
    let check = |keys: &str| {
        let document = Document::from_text("config.toml", &format!("[broker]\n{keys}")).unwrap();
        Application::from_document(document).listeners([]).check()
    };
    for (keys, error) in [
        (
            "listen = ['tcp://0.0.0.0:0']",
            "set `broker.users_file` or `broker.allow_anonymous`",
        ),
        (
            "listen = ['ssl://127.0.0.1:0']",
            "TLS requires a certificate in `[broker.tls]`",
        ),
        (
            "listen = ['tcp://127.0.0.1:0?needClientAuth=true']",
            "requires a TLS scheme",
        ),
        (
            "tls.certificate = 'missing.pem'",
            "cannot load `missing.pem`",
        ),
        ("users_file = 'missing.toml'", "users file `missing.toml`"),
        (
            "users.ada.password = '${env:UNSET_PASSWORD}'",
            "UNSET_PASSWORD",
        ),
        ("users.ada.groups = []", "`password` is missing"),
        ("users.'a/b'.password = 'x'", "invalid user name"),
        ("permissions.all.queue = '>'", "permissions require users"),
        (
            "permissions = { a.queue = '>', b.queue = '>' }",
            "is already used by",
        ),
    ] {
        assert_fails(check(keys), error);
    }
    for keys in ["allow_anonymous = true", "users.ada.password = 'x'"] {
        check(&format!("listen = ['tcp://0.0.0.0:0']\n{keys}")).unwrap();
    }
}
