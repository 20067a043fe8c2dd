//! Tests TLS, the three kinds of login, and permissions.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use corriere_core::Message;
use nkeys::KeyPair;
use serde_json::{Value, json};

use crate::server::Nats;
use crate::support::{assert_fails, connect, consume, next_text, send};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn user_logs_in_with_a_password_and_is_told_the_missing_permission() {
    let nats = Nats::start(
        1,
        "authorization { timeout: 60, users: [
            { user: admin, password: a }
            { user: sender, password: s, permissions: { publish: [orders], subscribe: ['_INBOX.>'] } }
        ] }",
    );
    let url = |user: &str, password: &str| {
        format!("{}?jms.userName={user}&jms.password={password}", nats.url())
    };
    assert_fails(connect(&url("admin", "wrong")).await, "access denied");

    let consumer = consume(&connect(&url("admin", "a")).await.unwrap(), "orders")
        .await
        .unwrap();
    let sender = connect(&url("sender", "s")).await.unwrap();
    let message = Message::from_text("m");
    assert_fails(
        send(&sender, "secrets", &message).await,
        "may not publish to `secrets`",
    );
    assert_fails(
        consume(&sender, "orders").await,
        "may not publish to `$JS.API.STREAM.NAMES`",
    );
    send(&sender, "orders", &message).await.unwrap();
    assert_eq!(next_text(&consumer).await, "m");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn token_logs_in_over_tls_if_the_certificate_is_trusted() {
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(
        &file,
        format!(
            "{}{}",
            certified.cert.pem(),
            certified.signing_key.serialize_pem()
        ),
    )
    .unwrap();
    let pem = file.path().display();
    let tls = format!("tls {{ cert_file: '{pem}', key_file: '{pem}', timeout: 60 }}");
    let nats = Nats::start(
        1,
        &format!("{tls}\nauthorization {{ token: secret, timeout: 60 }}"),
    );
    let url = nats.url().replace("nats:", "nats+ssl:");
    assert_fails(
        connect(&format!("{url}?jms.password=secret")).await,
        "UnknownIssuer",
    );
    assert_fails(
        connect(&format!("{url}?tls.ca={pem}&jms.password=wrong")).await,
        "access denied",
    );

    let session = connect(&format!("{url}?tls.ca={pem}&jms.password=secret"))
        .await
        .unwrap();
    send(&session, "q", &Message::from_text("m")).await.unwrap();
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, mut claims: Value) -> String {
    claims["version"] = json!(2);
    let header = json!({ "typ": "JWT", "alg": "ed25519-nkey" });
    let body = json!({ "iat": 1, "iss": issuer.public_key(), "sub": subject.public_key(), "nats": claims });
    let signed = [header, body]
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    format!(
        "{signed}.{}",
        URL_SAFE_NO_PAD.encode(issuer.sign(signed.as_bytes()).unwrap())
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn user_logs_in_with_a_credentials_file() {
    let operator = KeyPair::new_operator();
    let user = KeyPair::new_user();
    let system = KeyPair::new_account();
    let account = KeyPair::new_account();
    let preload = |account: &KeyPair, storage: i64| {
        let limits =
            json!({ "subs": -1, "data": -1, "payload": -1, "conn": -1, "disk_storage": storage });
        let token = jwt(
            &operator,
            account,
            json!({ "type": "account", "limits": limits }),
        );
        format!("{}: '{token}'", account.public_key())
    };
    let config = format!(
        "operator: '{}'\nsystem_account: {}\nresolver: MEMORY\nresolver_preload {{ {}, {} }}",
        jwt(&operator, &operator, json!({ "type": "operator" })),
        system.public_key(),
        preload(&system, 0),
        preload(&account, -1),
    );
    let nats = Nats::start(1, &config);
    let file = tempfile::NamedTempFile::new().unwrap();
    let url = format!("{}?nats.credentials={}", nats.url(), file.path().display());
    assert_fails(connect(&nats.url()).await, "access denied");
    assert_fails(connect(&url).await, "`nats.credentials`: cannot parse");

    let credentials = format!(
        "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\
         -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
        jwt(
            &account,
            &user,
            json!({ "type": "user", "subs": -1, "data": -1, "payload": -1 })
        ),
        user.seed().unwrap(),
    );
    fs::write(&file, credentials).unwrap();
    send(&connect(&url).await.unwrap(), "q", &Message::from_text("m"))
        .await
        .unwrap();
}
