//! Login by `OAUTHBEARER`, on a listener that validates the tokens.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere_core::provider::ProviderError;
use corriere_core::{AcknowledgeMode, ConnectionFactory};

use crate::identity_provider::{IdentityProvider, SECRET, sign_token};
use crate::support::{SERVER, connect, next_text, or_timeout, queue, send, start, wait_until};

fn url_without_login() -> String {
    let port = SERVER.oauth_port;
    let ca = SERVER.certificates.path("ca");
    format!("kafka+ssl://127.0.0.1:{port}?tls.ca={ca}&kafka.sasl.mechanism=OAUTHBEARER")
}

fn url(provider: &IdentityProvider, scope: &str, secret: &str) -> String {
    let url = url_without_login();
    let endpoint = &provider.url;
    let option = "kafka.sasl.oauthbearer";
    format!(
        "{url}&{option}.token.endpoint.url={endpoint}&{option}.scope={scope}&jms.userName=shop&jms.password={secret}"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn connection_outlives_the_tokens_of_a_callback() {
    let url = url_without_login();
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    let factory = ConnectionFactory::from_url(&url)
        .unwrap()
        .with_password_source(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            async { Ok::<_, String>(sign_token("kafka")) }
        });
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session
        .create_consumer(&queue("oauth.callback"))
        .await
        .unwrap();

    // By the fifth token, the first two have expired.
    while calls.load(Ordering::Relaxed) < 5 {
        send(&session, "oauth.callback", "m").await.unwrap();
        assert_eq!(next_text(&consumer).await, "m");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(connection.is_open());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask release-check slow`"]
async fn listener_resumes_after_an_outage_of_the_identity_provider() {
    let provider = IdentityProvider::start();
    let listener = ListenerDef::new("oauth", async |_: String| {}).queue("oauth.outage");
    let app = start(&url(&provider, "kafka", SECRET), listener).await;
    let handled = || {
        app.listener_registry()
            .get("oauth")
            .unwrap()
            .status()
            .handled
    };
    let template = app.template().unwrap();
    template
        .convert_and_send_to("oauth.outage", "before")
        .await
        .unwrap();
    wait_until("the first message is handled", || handled() >= 1).await;

    provider.state().is_down = true;
    wait_until("health names the identity provider", || {
        let health = app.health().liveness().components["listeners.oauth"].clone();
        health.detail.is_some_and(|detail| {
            detail.contains("the token endpoint") && detail.contains("is unreachable")
        })
    })
    .await;
    assert_eq!(app.health().readiness().await.status, HealthStatus::Down);

    let before = handled();
    send(
        &connect(&crate::support::url("")).await.unwrap(),
        "oauth.outage",
        "during",
    )
    .await
    .unwrap();
    provider.state().is_down = false;
    wait_until("the listener has resumed", || handled() > before).await;
    or_timeout(template.convert_and_send_to("oauth.outage", "after"))
        .await
        .unwrap();
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn topics_and_groups_are_created_and_deleted_with_a_token() {
    let provider = IdentityProvider::start();
    let url = url(&provider, "kafka", SECRET).replace("tls.ca=", "kafka.ssl.ca.location=");
    let session = connect(&url).await.unwrap();
    let temporary = session.create_temporary_queue().await.unwrap();
    or_timeout(temporary.delete()).await.unwrap();

    let topic = corriere_core::Destination::topic("oauth.prices").unwrap();
    let consumer = session
        .create_shared_durable_consumer(&topic, "oauth")
        .await
        .unwrap();
    // Kafka keeps a member that leaves while it is still joining, and with it the group.
    or_timeout(consumer.receive_no_wait()).await.unwrap();
    consumer.close().await.unwrap();
    or_timeout(session.unsubscribe_shared("oauth"))
        .await
        .unwrap();
    let error = or_timeout(session.unsubscribe_shared("oauth"))
        .await
        .unwrap_err();
    assert!(
        matches!(
            error,
            corriere_core::JmsError::Provider(ProviderError::UnknownSubscription { .. })
        ),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn refused_login_is_explained_without_its_secrets() {
    let provider = IdentityProvider::start();
    for (url, expected) in [
        (
            url(&provider, "kafka", "wrong"),
            "refused the client `shop` with status 401 Unauthorized: invalid_client",
        ),
        (url(&provider, "elsewhere", SECRET), "invalid_token"),
        (
            format!("{}&jms.password={SECRET}%20", url_without_login()),
            "not one word of printable ASCII",
        ),
        (url_without_login(), "needs a token in `password_file`"),
    ] {
        let error = or_timeout(connect(&url)).await.unwrap_err().to_string();
        // Each JWT begins with `eyJ`.
        assert!(
            error.contains(expected) && !error.contains(SECRET) && !error.contains("eyJ"),
            "{error}"
        );
    }
    assert_eq!(provider.state().issued, 1);
}

#[test]
fn option_for_tokens_that_would_have_no_effect_is_refused() {
    for (option, expected) in [
        (
            "token.endpoint.url=https://login",
            "it needs `kafka.sasl.mechanism=OAUTHBEARER`",
        ),
        (
            "token.endpoint.url=https://shop:hunter2@login",
            "without a user",
        ),
        ("scope=kafka", "it is missing"),
        (
            "client.secret=hunter2",
            "set the connection factory's `user` and `password`",
        ),
        ("extensions=logicalCluster", "cannot send SASL extensions"),
    ] {
        let address = format!("//k?kafka.sasl.oauthbearer.{option}");
        let error = corriere_core::provider::provider_for("kafka", &address)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && !error.contains(SECRET),
            "{error}"
        );
    }
}

#[test]
fn tls_option_that_only_some_requests_would_honour_is_refused() {
    for (option, value) in [
        ("ssl.ca.location", "/"),
        ("ssl.crl.location", "revoked.pem"),
        ("ssl.key.password", SECRET),
        ("ssl.endpoint.identification.algorithm", "none"),
        ("enable.ssl.certificate.verification", "false"),
    ] {
        let parse = |mechanism: &str| {
            let address = format!("//k?kafka.{option}={value}&kafka.sasl.mechanism={mechanism}");
            corriere_core::provider::provider_for("kafka+ssl", &address)
        };
        let error = parse("OAUTHBEARER").unwrap_err().to_string();
        assert!(
            error.contains(option)
                && error.contains("with `OAUTHBEARER`")
                && !error.contains(SECRET),
            "{error}"
        );
        assert!(parse("PLAIN").is_ok(), "{option}");
    }
}
