//! Tests delayed sends to a broker that has no scheduler.

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::ApplicationBuilder;
use corriere::core::{AcknowledgeMode, ConnectionFactory};
use corriere::prelude::*;
use corriere::sql::Outbox;
use corriere_core::provider::{
    Capabilities, Capability, Command, ProviderConnection, ProviderError, ProviderScheme, Receipt,
};
use corriere_tests::broker_helpers::TestBroker;
use corriere_tests::client_helpers::{queue, schedule};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use crate::outbox::support::Fixture;

inventory::submit! {
    ProviderScheme { scheme: "unscheduled", open: |name| intercepted_provider(name, || NoScheduler) }
}

#[derive(Debug)]
struct NoScheduler;

impl Interceptor for NoScheduler {
    fn capabilities(&self, _: &dyn ProviderConnection) -> Capabilities {
        Capabilities::of(&[
            Capability::BrokerRedelivery,
            Capability::ExplicitCredit,
            Capability::IndividualAcknowledge,
        ])
    }
}

inventory::submit! {
    ProviderScheme { scheme: "uncommitted", open: |name| intercepted_provider(name, FailingCommits::default) }
}

/// Rolls back the first commit of a connection, and leaves the later ones in doubt.
#[derive(Debug, Default)]
struct FailingCommits {
    has_failed: AtomicBool,
}

impl Interceptor for FailingCommits {
    fn capabilities(&self, broker: &dyn ProviderConnection) -> Capabilities {
        NoScheduler.capabilities(broker)
    }

    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        let Command::Commit { transaction, .. } = &command else {
            return broker.submit(command);
        };
        let transaction = transaction.to_string();
        let error = if self.has_failed.swap(true, Ordering::Relaxed) {
            ProviderError::CommitInDoubt { transaction }
        } else {
            ProviderError::RolledBack {
                transaction,
                reason: "a queue is full".to_owned(),
                is_full: true,
                is_partial_send: false,
            }
        };
        Receipt::ready(Err(error))
    }
}

fn builder(scheme: &str, broker: &TestBroker) -> ApplicationBuilder {
    let factory =
        ConnectionFactory::from_url(&format!("{scheme}://{}", broker.broker.name())).unwrap();
    Application::without_config()
        .listeners([])
        .connection_factory("broker", factory)
        .clock(broker.clock.clone())
}

async fn start(broker: &TestBroker, url: &str) -> Fixture {
    let builder = builder("unscheduled", broker)
        .set("data_sources.db.url", url)
        .listeners([
            ListenerDef::new("forward", forward)
                .queue("forward")
                .set("ack", "transacted"),
            ListenerDef::new("cancel", cancel).queue("cancel"),
        ]);
    Fixture::new(builder.start().await.unwrap(), broker.broker.clone()).await
}

/// Rolls its first attempt back.
async fn forward(
    number: i64,
    delivery: Delivery,
    template: Bean<JmsTemplate>,
) -> anyhow::Result<()> {
    template
        .to("later")
        .delay(secs(60))
        .convert_and_send(&number)
        .await?;
    anyhow::ensure!(delivery.delivery_count() > 1, "the first attempt fails");
    Ok(())
}

async fn cancel(
    id: String,
    _inbox: Inbox,
    template: Bean<JmsTemplate>,
) -> Result<(), TemplateError> {
    template.cancel_scheduled("later", id).await.map(drop)
}

pub(crate) async fn outbox_delays_and_cancels_for_a_broker_without_a_scheduler(url: &str) {
    let broker = TestBroker::start();
    let fixture = start(&broker, url).await;
    let template = &fixture.template;
    let delayed = || template.to("later").delay(secs(60));
    delayed().convert_and_send(&1).await.unwrap();
    template.convert_and_send_to("forward", &2).await.unwrap();
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    delayed()
        .group("a")
        .convert_and_send_in(&mut transaction, &3)
        .await
        .unwrap();
    template
        .to("later")
        .group("a")
        .convert_and_send_in(&mut transaction, &0)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let id = delayed().convert_and_send(&4).await.unwrap().to_string();
    assert!(
        template
            .scheduled("later")
            .await
            .unwrap()
            .iter()
            .any(|scheduled| scheduled.id == id)
    );
    assert!(template.cancel_scheduled("later", &id).await.unwrap());
    assert!(!template.cancel_scheduled("later", &id).await.unwrap());
    let id = delayed().convert_and_send(&5).await.unwrap().to_string();
    template.convert_and_send_to("cancel", &id).await.unwrap();

    fixture.wait_until_consumed("forward").await;
    fixture.wait_until_consumed("cancel").await;
    fixture
        .wait_for_count("corriere_outbox WHERE due_at = 0", 0)
        .await;
    assert_eq!(
        fixture.drain("later").await,
        [0],
        "a delayed row must not hold back its group"
    );
    assert_eq!(
        fixture
            .app
            .bean::<Bean<Outbox>>("db")
            .unwrap()
            .status()
            .await
            .unwrap()
            .pending,
        0
    );
    fixture.app.stop().await;

    let fixture = start(&broker, url).await;
    broker.clock.advance(secs(60));
    fixture.wait_for_count("corriere_outbox", 0).await;
    let mut delivered = fixture.drain("later").await;
    delivered.sort_unstable();
    assert_eq!(delivered, [1, 2, 3]);
    fixture.app.stop().await;
}

pub(crate) async fn failed_commit_keeps_its_delayed_message_only_if_it_is_in_doubt(url: &str) {
    let broker = TestBroker::start();
    let app = builder("uncommitted", &broker)
        .set("data_sources.db.url", url)
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap();
    let connection = template
        .connection_factory()
        .create_connection()
        .await
        .unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    for kept in [0, 1] {
        schedule(
            &session,
            &queue("later"),
            "reminder",
            &Schedule::after(secs(60)),
        )
        .await;
        let error = session.commit().await.unwrap_err();
        assert_eq!(
            template.scheduled("later").await.unwrap().len(),
            kept,
            "{error}"
        );
    }
    app.stop().await;
}

#[tokio::test]
async fn commit_that_cannot_store_its_delayed_message_rolls_back_as_back_pressure() {
    let (broker, directory) = (TestBroker::start(), tempfile::tempdir().unwrap());
    let fixture = start(
        &broker,
        &format!("sqlite:{}/delays.db", directory.path().display()),
    )
    .await;
    fixture.app.bean::<Bean<Outbox>>("db").unwrap().stop().await;
    let connection = fixture
        .template
        .connection_factory()
        .create_connection()
        .await
        .unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    schedule(
        &session,
        &queue("later"),
        "reminder",
        &Schedule::after(secs(60)),
    )
    .await;
    let error = session.commit().await.unwrap_err();
    assert!(
        error.is_back_pressure() && error.to_string().contains("outbox"),
        "{error}"
    );
}

#[tokio::test]
async fn delay_without_a_data_source_says_what_to_configure() {
    let broker = TestBroker::start();
    let app = builder("unscheduled", &broker).start().await.unwrap();
    let error = app
        .template()
        .unwrap()
        .to("later")
        .delay(secs(60))
        .convert_and_send(&1)
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("`[data_sources.NAME]`"),
        "{error}"
    );
}
