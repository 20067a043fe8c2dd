//! Tests the SQL store end to end, through an application's configuration.

use corriere::config::Document;
use corriere::prelude::*;
use corriere_broker::WaitReason;
use corriere_broker::internal::BrokerInternals;
use corriere_core::xa::Vote;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination};
use corriere_tests::client_helpers::{next, queue, send_text, text};
use corriere_tests::databases::{Database, PASSWORD};

use crate::conformance::harness::{Backend, DEADLINE, RUNTIME, assert_fails, wait_until};
use crate::conformance::operations::{orders, xid};

/// Starts an application whose broker uses the database at `url`. `settings` is appended to the
/// `[broker]` table.
fn start(name: &str, url: &str, settings: &str) -> Result<Application, Error> {
    let config = format!("[broker]\nname = '{name}'\nstore.url = '{url}'\n{settings}");
    let document = Document::from_text("config.toml", &config).unwrap();
    RUNTIME.block_on(Application::from_document(document).listeners([]).start())
}

pub(crate) fn template(url: &str) -> JmsTemplate {
    let _runtime = RUNTIME.enter();
    JmsTemplate::builder(ConnectionFactory::from_url(url).unwrap())
        .receive_timeout(DEADLINE)
        .build()
        .unwrap()
}

fn journaled(backend: &Backend) -> String {
    let directory = backend.directory.path().display();
    format!(
        "data_directory = '{directory}'\nstore.journaled = true\nstore.max_file_length = '1MiB'"
    )
}

/// Calls `step(app, is_restarted)` on a new SQLite store and again after a restart. Runs both with
/// and without a local journal.
fn before_and_after_a_restart(name: &str, step: impl Fn(&Application, bool)) {
    for is_journaled in [false, true] {
        let backend = Backend::sqlite();
        let settings = if is_journaled {
            journaled(&backend)
        } else {
            String::new()
        };
        for is_restarted in [false, true] {
            let app = start(name, backend.url.as_ref().unwrap(), &settings).unwrap();
            step(&app, is_restarted);
            RUNTIME.block_on(app.stop());
        }
    }
}

#[test]
fn large_backlog_is_preserved_when_the_local_journal_is_enabled() {
    let backend = Backend::sqlite();
    let (url, texts) = (
        backend.url.as_ref().unwrap(),
        Vec::from_iter((0..1_200).map(|it| format!("{it:2000}"))),
    );
    let app = start("restarted", url, "memory_limit = '1MiB'").unwrap();
    RUNTIME.block_on(async {
        template("vm://restarted")
            .to("orders")
            .convert_and_send_batch(&texts)
            .await
            .unwrap();
        app.stop().await;
    });
    let app = start("restarted", url, &journaled(&backend)).unwrap();
    RUNTIME.block_on(async {
        let template = template("vm://restarted");
        for text in texts {
            assert_eq!(
                template
                    .receive_and_convert_from::<String>("orders")
                    .await
                    .unwrap(),
                Some(text)
            );
        }
        app.stop().await;
    });
    assert_eq!(backend.query("SELECT COUNT(*) FROM corriere_bodies"), [0]);
}

#[test]
fn scheduled_messages_and_duplicate_detection_survive_a_restart() {
    let reminders = queue("reminders");
    before_and_after_a_restart("scheduling", |app, is_restarted| {
        RUNTIME.block_on(async {
            let (template, broker) = (template("vm://scheduling"), app.broker().unwrap().clone());
            template
                .to("orders")
                .property("_AMQ_DUPL_ID", "order-1")
                .convert_and_send("order")
                .await
                .unwrap();
            assert_eq!(broker.counts(&orders()).unwrap().pending, 1);
            if is_restarted {
                let fired = || broker.counts(&reminders).map_or(0, |counts| counts.pending);
                let before = fired();
                wait_until(|| fired() > before);
            } else {
                let send = template
                    .to("reminders")
                    .property("AMQ_SCHEDULED_PERIOD", 200_i64)
                    .property("AMQ_SCHEDULED_REPEAT", 10_000_i64);
                send.convert_and_send("reminder").await.unwrap();
            }
        });
    });
}

#[test]
fn prepared_xa_send_to_a_composite_destination_can_be_committed_after_a_restart() {
    let (branch, events) = (xid(1), Destination::topic("events").unwrap());
    before_and_after_a_restart("prepared", |app, is_restarted| {
        RUNTIME.block_on(async {
            let factory = ConnectionFactory::from_url("vm://prepared").unwrap();
            let connection = factory.create_connection().await.unwrap();
            connection.start().unwrap();
            let session = connection
                .create_session(AcknowledgeMode::Auto)
                .await
                .unwrap();
            let xa = connection.create_xa_session().await.unwrap();
            if is_restarted {
                let pending = |name| {
                    app.broker()
                        .unwrap()
                        .counts(&queue(name))
                        .map_or(0, |it| it.pending)
                };
                assert_eq!(xa.recover().await.unwrap(), [xid(1)]);
                assert_eq!(pending("invoices"), 0);
                xa.commit(&branch).await.unwrap();
                wait_until(|| (pending("orders"), pending("invoices")) == (0, 1));
                let audit = session
                    .create_shared_durable_consumer(&events, "audit")
                    .await
                    .unwrap();
                assert_eq!(text(next(&audit).await.message()), "invoice");
            } else {
                let audit = session
                    .create_shared_durable_consumer(&events, "audit")
                    .await
                    .unwrap();
                audit.close().await.unwrap();
                send_text(&session, &orders(), "order").await;
                xa.start(&branch).await.unwrap();
                let consumer = xa.create_consumer(&orders()).await.unwrap();
                assert_eq!(text(next(&consumer).await.message()), "order");
                send_text(&xa, &queue("invoices,topic://events"), "invoice").await;
                xa.end(&branch).await.unwrap();
                assert_eq!(xa.prepare(&branch).await.unwrap(), Vote::Prepared);
            }
            connection.close().await.unwrap();
        });
    });
}

#[test]
fn paused_queue_stays_paused_after_a_restart() {
    before_and_after_a_restart("pausing", |app, is_restarted| {
        RUNTIME.block_on(async {
            let (template, broker) = (template("vm://pausing"), app.broker().unwrap());
            if !is_restarted {
                template
                    .to("orders")
                    .convert_and_send("order")
                    .await
                    .unwrap();
                let handle = broker.queue("orders").unwrap();
                // Resuming a running queue and pausing a paused one change nothing.
                handle.resume().await.unwrap();
                handle.pause().await.unwrap();
                handle.pause().await.unwrap();
                return;
            }
            assert_eq!(
                broker.destination_status(&orders()).unwrap().wait_reasons,
                [WaitReason::Paused]
            );
            assert!(broker.durable_subscriptions().is_empty());
            let handle = broker.queue("orders").unwrap();
            handle.resume().await.unwrap();
            let received = template
                .receive_and_convert_from::<String>("orders")
                .await
                .unwrap();
            assert_eq!(received.as_deref(), Some("order"));
        });
    });
}

#[test]
fn invalid_configuration_is_rejected_before_connecting() {
    let postgres = &format!("postgres://corriere:{PASSWORD}@127.0.0.1:1/broker");
    for (url, settings, expected) in [
        (
            &**postgres,
            "standby = true\nstore.journaled = true\ndata_directory = 'data'",
            "cannot have a standby",
        ),
        (
            postgres,
            "store.journaled = true",
            "requires `broker.data_directory`",
        ),
        (
            postgres,
            "store.store_limit = '1GiB'",
            "requires `broker.store.journaled = true`",
        ),
        (
            postgres,
            "store.lease_duration = '10ms'",
            "between 1 second and 1 hour",
        ),
        (
            "sqlite:unused.db",
            "standby = true",
            "a standby requires PostgreSQL",
        ),
        (&format!("jdbc:{postgres}"), "", "expected `postgres://`"),
        (
            &format!("postgres://corriere:1/{PASSWORD}@db/broker"),
            "",
            "percent-encode",
        ),
    ] {
        assert_fails(start("invalid", url, settings), expected);
    }
}

#[test]
fn standby_retries_if_the_database_is_down_at_startup() {
    let database = RUNTIME
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let config = format!(
        "[broker]\nname = 'early'\nstandby = true\nlock_acquire_interval = '10ms'\nstore.url = 'postgres://u@{}/db'",
        database.local_addr().unwrap()
    );
    let document = Document::from_text("config.toml", &config).unwrap();
    RUNTIME.block_on(async {
        let drop_connections = async {
            for _ in 0..3 {
                drop(database.accept().await.unwrap());
            }
        };
        tokio::select! {
            result = Application::from_document(document).listeners([]).start() => panic!("{:?}", result.map(drop)),
            result = tokio::time::timeout(DEADLINE, drop_connections) => result.unwrap(),
        }
    });
}

pub(crate) fn startup_errors_name_the_cause_but_not_the_password(server: &Database) {
    let url = server.create("startup");
    let name = &format!("startup{}", server.port());
    let fails = |url: &str, expected| assert_fails(start(name, url, "standby = true"), expected);
    assert_fails(
        start(name, &url.replace(&format!(":{}", server.port()), ":1"), ""),
        "Connection refused",
    );
    fails(
        &url.replace(PASSWORD, &format!("{PASSWORD}-typo")),
        "password",
    );
    fails(&format!("{url}_typo"), "startup_typo");

    let (create, grantee) = match url.starts_with("postgres") {
        true => (
            format!("CREATE USER app PASSWORD '{PASSWORD}'"),
            "ALL TABLES IN SCHEMA public TO app",
        ),
        false => (
            format!("CREATE USER app IDENTIFIED BY '{PASSWORD}'"),
            "startup.* TO app",
        ),
    };
    let restricted = url.replace("//corriere", "//app");
    server.execute("startup", &format!("{create}; GRANT SELECT ON {grantee}"));
    fails(&restricted, "cannot create or upgrade the tables");
    RUNTIME.block_on(start(name, &url, "").unwrap().stop());
    server.execute(
        "startup",
        &format!("GRANT SELECT, INSERT, UPDATE ON {grantee}"),
    );
    fails(&restricted, "denied");
    server.execute("startup", &format!("GRANT DELETE ON {grantee}"));
    RUNTIME.block_on(start(name, &restricted, "").unwrap().stop());

    server.execute("startup", "UPDATE corriere_schema SET version = 99");
    fails(&url, "have schema version 99");
}

pub(crate) fn sends_time_out_during_an_outage_unless_the_store_is_journaled(server: &mut Database) {
    let [
        (direct_app, direct, direct_backend),
        (journaled_app, buffered, journaled_backend),
    ] = ["direct", "journaled"].map(|mode| {
        let (backend, name) = (
            Backend::sql(server.create(mode)),
            format!("{mode}{}", server.port()),
        );
        let settings = if mode == "direct" {
            "send_timeout = '100ms'".into()
        } else {
            journaled(&backend)
        };
        let app = start(&name, backend.url.as_ref().unwrap(), &settings).unwrap();
        (app, template(&format!("vm://{name}")), backend)
    });
    let send = |template: &JmsTemplate| {
        let template = template.clone();
        RUNTIME.spawn(async move {
            template
                .to("orders")
                .send(&Message::from_text("order"))
                .await
        })
    };
    let (standby_name, standby_url) = (
        format!("waiting{}", server.port()),
        server.create("waiting"),
    );
    server.stop();
    let standby = std::thread::spawn(move || start(&standby_name, &standby_url, "standby = true"));
    RUNTIME.block_on(send(&buffered)).unwrap().unwrap();

    // A send that reaches the store before it detects the outage is in doubt, and is stored
    // afterwards.
    let mut confirmed = 1;
    wait_until(|| {
        let error = RUNTIME
            .block_on(send(&direct))
            .unwrap()
            .unwrap_err()
            .to_string();
        confirmed += i64::from(error.contains("is in doubt"));
        error.contains("the database is unavailable")
    });
    assert!(
        !standby.is_finished(),
        "a standby should wait for the database"
    );

    server.start();
    RUNTIME.block_on(standby.join().unwrap().unwrap().stop());
    wait_until(|| RUNTIME.block_on(send(&direct)).unwrap().is_ok());
    for (app, backend, expected) in [
        (direct_app, direct_backend, confirmed),
        (journaled_app, journaled_backend, 1),
    ] {
        RUNTIME.block_on(app.stop());
        assert_eq!(
            backend.query("SELECT COUNT(*) FROM corriere_messages"),
            [expected]
        );
    }
}
