use std::time::Duration;

use corriere::broker::BrokerAccess;
use corriere_core::AcknowledgeMode;
use corriere_tests::certificates::Certificates;
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text};

use super::*;

async fn start_tls(name: &str, certificate: &str, keys: &str) -> Application {
    start(
        name,
        &format!(
            "listen = ['ssl://127.0.0.1:0', 'tcp://127.0.0.1:0']\ntls.certificate = '{certificate}'\n{keys}"
        ),
    )
    .await
}

#[tokio::test]
async fn client_rejects_an_invalid_broker_certificate() {
    let files = Certificates::generate();
    for (name, error) in [
        ("expired", "certificate expired"),
        ("untrusted", "set `tls.ca`"),
        ("other-host", "not valid for name"),
    ] {
        let app = start_tls(name, &files.path(name), "").await;
        assert_fails(
            connect(&app, &format!("tls.ca={}", files.path("ca"))).await,
            error,
        );
    }
}

#[tokio::test]
async fn broker_with_a_client_ca_requires_a_valid_client_certificate() {
    let files = Certificates::generate();
    let (ca, valid) = (files.path("ca"), files.path("valid"));
    let app = start_tls("mutual", &valid, &format!("tls.client_ca = '{ca}'")).await;
    assert_fails(
        connect(&app, &format!("tls.ca={ca}")).await,
        "CertificateRequired",
    );

    for (name, error) in [
        ("expired", "CertificateExpired"),
        ("untrusted", "UnknownCA"),
        ("ca", "private key"),
    ] {
        assert_fails(
            connect(
                &app,
                &format!("tls.ca={ca}&tls.certificate={}", files.path(name)),
            )
            .await,
            error,
        );
    }

    let url = &app.listen_urls()[0];
    let keys = format!(
        "[connection_factories.remote]\nurl = '{url}'\ntls = {{ ca = '{ca}', certificate = '{valid}', private_key = '{valid}' }}"
    );
    let client = start("mutual-client", &keys).await;
    let connection = client
        .bean::<ConnectionFactory>("remote")
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let body = "x".repeat(5_000_000);
    send_text(&session, &queue("orders"), &body).await;
    assert!(
        text(
            next(&session.create_consumer(&queue("orders")).await.unwrap())
                .await
                .message()
        ) == body
    );
}

#[tokio::test]
async fn connection_error_explains_the_mismatch_if_only_one_side_uses_tls() {
    let files = Certificates::generate();
    let app = start_tls("mismatch", &files.path("valid"), "").await;
    let [tls, plain] = app.listen_urls().try_into().unwrap();
    for (url, error) in [
        (tls.replace("ssl", "tcp"), "looks like TLS"),
        (plain.replace("tcp", "ssl"), "does not use TLS"),
    ] {
        assert_fails(
            ConnectionFactory::from_url(&url)
                .unwrap()
                .create_connection()
                .await,
            error,
        );
    }
    assert_fails(
        ConnectionFactory::from_url(&format!("{plain}?tls.ca=ca.pem")),
        "require an `ssl://` URL",
    );
}

#[tokio::test]
async fn renewed_certificate_applies_without_a_restart() {
    let files = Certificates::generate();
    let app = start_tls("renewal", &files.path("expired"), "").await;
    std::fs::rename(files.path("valid"), files.path("expired")).unwrap();
    or_timeout(async {
        while connect(&app, &format!("tls.ca={}", files.path("ca")))
            .await
            .is_err()
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}
