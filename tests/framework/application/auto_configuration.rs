//! Tests the defaults of an application that has no configuration or only one setting.

use corriere::application::ConfigNotice;
use corriere::config::Document;
use corriere::prelude::*;
use corriere_config::internal::DocumentInternals;

fn unconfigured() -> corriere::ApplicationBuilder {
    Application::without_config().listeners([])
}

fn with_variable(name: &str, value: &str) -> corriere::ApplicationBuilder {
    Application::from_document(Document::new().with_environment([(name, value)])).listeners([])
}

fn pending(app: &Application) -> u64 {
    app.broker()
        .unwrap()
        .counts(&"queue://work".parse().unwrap())
        .unwrap_or_default()
        .pending
}

#[tokio::test]
async fn each_unconfigured_application_gets_its_own_in_memory_broker() {
    assert_eq!(
        unconfigured().check().unwrap().notices,
        [ConfigNotice::InMemoryBroker]
    );
    let (first, second) = (
        unconfigured().start().await.unwrap(),
        unconfigured().start().await.unwrap(),
    );
    first
        .template()
        .unwrap()
        .convert_and_send_to("work", &7)
        .await
        .unwrap();
    assert_eq!((pending(&first), pending(&second)), (1, 0));
}

#[tokio::test]
async fn application_starts_no_embedded_broker_if_only_a_remote_url_is_configured() {
    let server = crate::application("[broker]\nname = 'one-url'\nlisten = ['tcp://127.0.0.1:0']")
        .listeners([]);
    let server = server.start().await.unwrap();
    let url = &server.listen_urls()[0];
    for client in [
        unconfigured().url(url),
        with_variable("CORRIERE__CONNECTION_FACTORIES__DEFAULT__URL", url),
    ] {
        let client = client.start().await.unwrap();
        assert!(
            client
                .broker()
                .unwrap_err()
                .to_string()
                .contains("has no embedded broker")
        );
        client
            .template()
            .unwrap()
            .convert_and_send_to("work", &7)
            .await
            .unwrap();
    }
    assert_eq!(pending(&server), 2);
}

#[tokio::test]
async fn data_directory_retains_messages_across_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        unconfigured()
            .set("broker.name", "one-directory")
            .data_directory(directory.path())
            .start()
    };
    let app = start().await.unwrap();
    app.template()
        .unwrap()
        .convert_and_send_to("work", &7)
        .await
        .unwrap();
    app.stop().await;
    assert_eq!(pending(&start().await.unwrap()), 1);
}

#[test]
fn configured_template_replaces_the_default_template() {
    let beans = unconfigured()
        .set("templates.orders.priority", 7)
        .check()
        .unwrap()
        .beans;
    assert_eq!(
        beans.iter().map(|bean| &bean.name).collect::<Vec<_>>(),
        ["default", "orders"]
    );
}

/// Only the first tier is built without PostgreSQL.
#[cfg(not(feature = "extended"))]
#[test]
fn database_url_without_its_feature_is_named_as_the_reason_for_an_embedded_broker() {
    let notices = |url| with_variable("DATABASE_URL", url).check().unwrap().notices;
    let [ignored] = &notices("postgres://localhost/shop")[..] else {
        panic!("expected one notice");
    };
    assert!(
        ignored
            .to_string()
            .contains("requires the `postgres` feature"),
        "{ignored}"
    );
}

/// Only the first tier is built without these features.
#[cfg(not(feature = "extended"))]
#[tokio::test]
async fn setting_whose_crate_is_missing_fails_startup_with_the_line_for_the_manifest() {
    const URL: &str = "connection_factories.default.url";
    for (key, value, feature) in [
        (URL, "kafka://127.0.0.1:9092?kafka.linger.ms=5", "kafka"),
        (URL, "NATS://127.0.0.1:4222", "nats"),
        (
            URL,
            "failover:(rabbitmq://127.0.0.1:5672,rabbitmq://127.0.0.1:5673)",
            "rabbitmq",
        ),
        (
            URL,
            "postgresql://shop:secret@127.0.0.1/shop?sslmode=require",
            "postgres",
        ),
        (URL, "ssl://127.0.0.1:61617", "activemq-tls"),
        (URL, "discovery:(multicast://default)", "broker-discovery"),
        ("data_sources.db.url", "mysql://127.0.0.1/shop", "mysql"),
        ("broker.store.url", "sqlite:broker.db", "sqlite"),
        ("broker.admin", "127.0.0.1:0", "broker-admin"),
        ("management.listen", "127.0.0.1:0", "prometheus"),
        ("management.console", "true", "console"),
    ] {
        let error = Application::without_config()
            .listeners([])
            .set(key, value)
            .start()
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("Cargo.toml") && error.contains(&format!("features = [\"{feature}\"]")),
            "{error}"
        );
    }
}

#[test]
fn placeholder_with_an_empty_default_unsets_a_key_unless_it_belongs_to_a_bean() {
    let file = "[connection_factories.main]\nurl = 'tcp://localhost:61616'\nuser = '${env:BROKER_USER:-}'\n\
                [beans.mailer]\ntype = 'mailer'\nprefix = '${env:PREFIX:-}'";
    let document = Document::from_text("config.toml", file).unwrap();
    document.read(&[]).unwrap();
    let user = ["connection_factories", "main", "user"];
    assert!(!document.contains(&user) && document.contains(&["beans", "mailer", "prefix"]));
    assert!(
        document
            .with_environment([("BROKER_USER", "ada")])
            .contains(&user)
    );
}
