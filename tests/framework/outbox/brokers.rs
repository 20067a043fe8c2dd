//! Tests which broker a data source feeds.

use corriere::ApplicationBuilder;
use corriere::config::Document;
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::log_capture::LogCapture;
use sqlx::AnyPool;

use super::support::{Fixture, broker, builder};

/// Returns an application whose only setting is the environment variable `DATABASE_URL`.
pub(crate) fn with_database_url(url: &str) -> ApplicationBuilder {
    Application::from_document(Document::new().with_environment([("DATABASE_URL", url)]))
        .listeners([])
}

pub(crate) async fn wait_for_readiness(app: &Application, expected: HealthStatus) {
    println!("waiting for the readiness to be {expected:?}");
    or_timeout(async {
        while app.health().readiness().await.status != expected {
            tokio::time::sleep(secs(1) / 20).await;
        }
    })
    .await;
}

pub(crate) async fn committed_messages_survive_a_restart(url: &str) {
    let app = with_database_url(url).start().await.unwrap();
    let (template, outbox) = (
        app.template().unwrap(),
        app.bean::<Bean<Outbox>>("database").unwrap(),
    );
    let mut transaction = app
        .bean::<AnyPool>("database")
        .unwrap()
        .begin_write()
        .await
        .unwrap();
    for number in 0..20 {
        template
            .to("orders")
            .group("a")
            .convert_and_send_in(&mut transaction, &number)
            .await
            .unwrap();
    }
    transaction.commit().await.unwrap();
    or_timeout(async {
        while !outbox.is_idle().await.unwrap() {
            tokio::time::sleep(secs(1) / 100).await;
        }
    })
    .await;
    app.stop().await;

    let app = with_database_url(url).start().await.unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    for number in 0..20 {
        assert_eq!(
            template
                .receive_and_convert_from::<i32>("orders")
                .await
                .unwrap(),
            Some(number)
        );
    }
    app.stop().await;
}

#[test]
fn variable_for_the_key_takes_precedence_over_database_url() {
    let variables = [
        ("DATABASE_URL", "postgres://localhost/other"),
        (
            "CORRIERE__DATA_SOURCES__DATABASE__URL",
            "postgres://localhost/shop",
        ),
    ];
    let report = Application::from_document(Document::new().with_environment(variables))
        .listeners([])
        .check()
        .unwrap();
    assert!(
        report.connection_factories[0].url.contains("/shop"),
        "{report}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_database_alone_gets_a_journal_beside_it() {
    let directory = tempfile::tempdir().unwrap();
    committed_messages_survive_a_restart(&format!("sqlite:{}/shop.db", directory.path().display()))
        .await;
    assert!(directory.path().join("shop.db.queues/local").is_dir());
}

#[tokio::test]
async fn changed_configuration_leads_back_to_the_journal_beside_a_sqlite_database() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    let shop = |more: &str| {
        let config = format!("data_sources.primary.url = 'sqlite:{path}/shop.db'\n{more}");
        application_builder(&config).listeners([])
    };
    let app = shop("").start().await.unwrap();
    let template = app.template().unwrap();
    template.convert_and_send_to("orders", &1).await.unwrap();
    app.stop().await;

    let advice = format!("`broker.data_directory = \"{path}/shop.db.queues\"`");
    let archive = format!("data_sources.archive.url = 'sqlite:{path}/archive.db'");
    for more in ["broker.memory_limit = '1GiB'", &archive] {
        let error = shop(more).check().unwrap_err().to_string();
        assert!(error.contains(&advice), "{error}");
        assert!(!error.contains("`broker.data_directory`"), "{error}");
    }
    let error = shop("broker.name = 'shop'")
        .check()
        .unwrap_err()
        .to_string();
    assert!(error.contains("`broker.name = \"local\"`"), "{error}");

    let in_directory = |name| format!("broker.data_directory = '{path}/{name}'");
    for (more, pending, warnings) in [
        (String::new(), 1, 0),
        (in_directory("./shop.db.queues"), 1, 0),
        (in_directory("data"), 0, 1),
        (
            in_directory("shop.db.queues") + "\nbroker.name = 'renamed'",
            0,
            1,
        ),
        (
            "broker = { name = 'forgetful', persistent = false }".to_owned(),
            0,
            1,
        ),
    ] {
        let (log, _guard) = LogCapture::capture();
        let app = shop(&more).start().await.unwrap();
        let orders = app
            .broker()
            .unwrap()
            .counts(&"queue://orders".parse().unwrap());
        assert_eq!(orders.unwrap_or_default().pending, pending, "{more}");
        let logged = log.lines_containing(&["WARN", "shop.db.queues/local"]);
        assert_eq!(logged.len(), warnings, "{more}: {logged:?}");
        app.stop().await;
    }
}

#[test]
fn changed_configuration_leads_back_to_the_queues_in_mysql() {
    let config = "data_sources.a.url = 'mysql://unused/shop'\nbroker.memory_limit = '1GiB'";
    let error = application_builder(config).check().unwrap_err().to_string();
    assert!(error.contains("`broker.store.url`"), "{error}");
}

#[test]
fn outbox_feeds_a_broker_in_memory_only_on_request() {
    const ONE: &str = "data_sources.a.url = 'sqlite:unused'\n";
    for (config, expected) in [
        ("broker.name = 'shop'", Some("`broker.persistent = false`")),
        (
            "data_sources.b.url = 'sqlite:other'",
            Some("`broker.persistent = false`"),
        ),
        (
            "broker.persistent = true",
            Some("requires `broker.data_directory`"),
        ),
        (
            "broker = { persistent = false, data_directory = 'unused' }",
            Some("a broker without"),
        ),
        (
            "data_sources.a.schema = 'jobs'",
            Some("needs a PostgreSQL URL"),
        ),
        ("broker.persistent = false", None),
        (
            "broker.name = 'unused'\nconnection_factories.default.url = 'tcp://127.0.0.1:1'",
            None,
        ),
    ] {
        let error = application_builder(&format!("{ONE}{config}"))
            .check()
            .err()
            .map(|error| error.to_string());
        match (&error, expected) {
            (Some(error), Some(expected)) => assert!(error.contains(expected), "{config}: {error}"),
            _ => assert_eq!(error.as_deref(), expected, "{config}"),
        }
    }
}

#[test]
fn only_one_data_source_collects_dead_letters() {
    let check = |second: bool| {
        let config = format!(
            "broker.persistent = false
            data_sources.primary = {{ url = 'sqlite:unused', collect_dead_letters = true }}
            data_sources.b = {{ url = 'sqlite:other', collect_dead_letters = {second} }}"
        );
        application_builder(&config).check()
    };
    check(false).unwrap();
    let error = check(true).unwrap_err().to_string();
    assert!(
        error.contains("only one data source can set `collect_dead_letters`"),
        "{error}"
    );
}

#[tokio::test]
async fn service_on_another_broker_leaves_its_database_alone() {
    let builder = with_database_url("postgres://127.0.0.1:1/shop").url("tcp://127.0.0.1:1");
    let app = builder.start().await.unwrap();
    assert!(app.bean::<AnyPool>("database").is_err());
    app.stop().await;
}

#[test]
fn postgres_data_source_alone_has_the_queues() {
    let builder = with_database_url("postgres://shop:secret@db/shop");
    let report = builder.check().unwrap();
    assert_eq!(report.connection_factories[0].url, "postgres://db/shop");
    assert!(
        report.notices.is_empty() && !report.to_string().contains("secret"),
        "{report}"
    );

    let invalid =
        application_builder("data_sources.db = { url = 'postgres://db/shop', schema = 'A b' }");
    let error = invalid.check().unwrap_err().to_string();
    assert!(
        error.contains("data_sources.db.schema") && !error.contains("in memory"),
        "{error}"
    );
}

pub(crate) async fn database_feeds_one_broker(url: &str) {
    let first = Fixture::start(url).await;
    let error = builder(&broker(), url)
        .start()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(first.broker.name()) && error.contains("stop its application"),
        "{error}"
    );
    first.app.stop().await;

    // A named broker stays recorded while no application runs.
    let named = |id: &'static str| {
        move |builder: ApplicationBuilder| builder.set("data_sources.db.broker_id", id)
    };
    Fixture::start_with(url, named("old"))
        .await
        .app
        .stop()
        .await;
    let error = named("new")(builder(&broker(), url))
        .start()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`data_sources.db.previous_broker = \"old\"`"),
        "{error}"
    );

    let old = Fixture::start_with(url, named("old")).await;
    let moving = |builder| named("new")(builder).set("data_sources.db.previous_broker", "old");
    Fixture::start_with(url, moving).await.app.stop().await;
    let mut transaction = old.pool.begin_write().await.unwrap();
    old.template
        .to("orders")
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    wait_for_readiness(&old.app, HealthStatus::Degraded).await;
    assert!(
        old.drain("orders").await.is_empty(),
        "the former broker has received a row"
    );

    let new = Fixture::start_with(url, named("new")).await;
    new.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(new.drain("orders").await, [1]);
    old.app.stop().await;
    new.app.stop().await;
}
