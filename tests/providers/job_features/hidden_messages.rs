//! RabbitMQ and Artemis show no message that a consumer has, so an empty queue does not prove a
//! removal.

use std::sync::Arc;

use corriere::prelude::*;
use corriere::service::TrackedState;
use corriere::sql::sqlx::{AnyPool, Executor};
use corriere_container::internal::ServiceTrackingInternals;
use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, JmsError};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::artemis::Artemis;
use corriere_tests::fault_proxy::FaultProxy;
use tokio::sync::Semaphore;

use super::{PATIENCE, wait_for};
use crate::peer::{Peer, shared_postgres, shared_rabbitmq};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ and PostgreSQL"]
async fn message_that_a_consumer_has_is_not_missing_on_rabbitmq() {
    // Other tests have queues with these names, and the client id would hold back their searches.
    shared_rabbitmq().control(0, "add_vhost hidden");
    shared_rabbitmq().control(0, "set_permissions -p hidden guest .* .* .*");
    let url = format!("{}/hidden", Peer::rabbitmq().url().trim_end_matches('/'));
    held_messages_are_not_missing(&url).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
async fn message_that_a_consumer_has_is_not_missing_on_artemis() {
    let server = Artemis::start();
    held_messages_are_not_missing(server.url()).await;
}

async fn held_messages_are_not_missing(broker: &str) {
    let gate = Arc::new(Semaphore::new(0));
    let database = shared_postgres().create_unique();
    let address = format!("127.0.0.1:{}", shared_postgres().port());
    let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
    let start = async |database: &str, listeners: Vec<ListenerDef>| {
        let config = format!(
            "[connection_factories.default]\nurl = '{broker}'\n[data_sources.db]\nurl = '{database}'"
        );
        let builder = application_builder(&config).listeners(listeners);
        builder.start().await.unwrap()
    };
    let inner_gate = Arc::clone(&gate);
    let slow = async move |_: i64| _ = inner_gate.acquire().await;
    let slow = ListenerDef::new("slow", slow).queue("slow");
    let batch = ListenerDef::new("batch", async |_: Batch<i64>| ()).queue("batch");
    let through_proxy = database.replace(&address, &proxy.url()["tcp://".len()..]);
    let cut_off = start(&through_proxy, vec![slow.set("prefetch", "10")]).await;
    let app = start(&database, vec![batch.set("batch.linger", "45s")]).await;

    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();
    let track = async |queue: &str, delay: u64| {
        let mut transaction = pool.begin_write().await.unwrap();
        let send = template.to(queue).delay(secs(delay)).tracked();
        let id = send.convert_and_send_in(&mut transaction, &0).await;
        transaction.commit().await.unwrap();
        id.unwrap()
    };
    let state = async |id| {
        let status = app.service().tracked(id).status().await;
        status.unwrap().unwrap().state
    };
    let held = [
        ("running", track("slow", 0).await),
        ("prefetched", track("slow", 0).await),
        ("collected", track("batch", 0).await),
    ];
    let is_running = async || state(&held[0].1).await == TrackedState::Running;
    wait_for("the handler runs", is_running).await;
    proxy.go_offline();

    // The other rows are overdue, and the summary has expired, before this row is overdue.
    let removed = track("emptied", 5).await;
    let patient = template.with_receive_timeout(PATIENCE);
    let taken = patient.receive_and_convert_from::<i64>("emptied").await;
    assert_eq!(taken.unwrap(), Some(0));
    let assert_none_is_missing = async || {
        for (name, id) in &held {
            assert_ne!(state(id).await, TrackedState::Missing, "{name}");
        }
    };
    wait_for("the removed message is missing", async || {
        assert_none_is_missing().await;
        state(&removed).await == TrackedState::Missing
    })
    .await;
    app.service().find_missing_messages().await.unwrap();
    assert_none_is_missing().await;

    // Within an hour, the instance shows itself to the broker, and its summary is deleted.
    let probe = ConnectionFactory::from_url(broker).unwrap();
    let probe = probe.with_client_id("corriere-without-database");
    let is_shown = async || match probe.create_connection().await {
        Ok(connection) => connection.close().await.is_err(),
        Err(error) => matches!(
            error,
            JmsError::Provider(ProviderError::ClientIdInUse { .. })
        ),
    };
    cut_off.service().show_presence_after(secs(15)).unwrap();
    wait_for("the instance shows itself", is_shown).await;
    let forget = "DELETE FROM corriere_queues.corriere_service WHERE kind = 'instance'";
    pool.execute(forget).await.unwrap();
    let search = app.service().find_missing_messages().await;
    assert_none_is_missing().await;
    assert!(search.is_err(), "the search gives no reason for a warning");

    proxy.set_target(&format!("tcp://{address}"));
    wait_for("the instance gives up the id", async || !is_shown().await).await;
    gate.close();
    tokio::join!(cut_off.stop(), app.stop());
}
