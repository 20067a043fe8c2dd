//! The application's dead-letter API. Each broker is started once, and runs the same scenarios.

mod crash;
mod handlers;
mod in_memory;
mod scale;
mod scenarios;
mod support;

use std::panic::AssertUnwindSafe;

use corriere_activemq::backlog::Source;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::artemis::Artemis;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::java::ActiveMq;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};

use self::support::{Handler, Setup, outage, tally, wait_for_count};
use crate::peer::{Peer, shared_postgres};

/// Runs `scenarios` side by side, each to its end even if another fails.
async fn run_all(scenarios: Vec<LocalBoxFuture<'_, ()>>) {
    let results = join_all(
        scenarios
            .into_iter()
            .map(|scenario| AssertUnwindSafe(scenario).catch_unwind()),
    )
    .await;
    let failed = Vec::from_iter((0..results.len()).filter(|index| results[*index].is_err()));
    assert!(failed.is_empty(), "the scenarios {failed:?} have failed");
}

/// Runs the scenarios of a broker that can be browsed.
async fn with_browser(setup: impl Fn() -> Setup) {
    run_all(vec![
        Box::pin(crash::retry_of_one_cause_survives_a_kill(setup())),
        Box::pin(scenarios::letters_are_listed_edited_and_deleted(setup())),
        Box::pin(scenarios::letters_are_listed_edited_and_deleted(
            setup().collecting(),
        )),
        Box::pin(scenarios::letters_of_another_service_are_left_alone(setup())),
        Box::pin(scenarios::letters_of_another_service_are_left_alone(
            setup().with_named_queue(),
        )),
        Box::pin(scenarios::id_and_timestamp_outlast_a_failed_retry(setup())),
        Box::pin(scenarios::reply_is_sent_once_in_each_ack_mode(setup())),
        Box::pin(scenarios::renamed_listener_keeps_its_letters(setup())),
    ])
    .await;
}

/// Runs the scenarios of a broker that cannot.
async fn without_browser(setup: impl Fn() -> Setup) {
    run_all(vec![
        Box::pin(crash::retry_of_one_cause_survives_a_kill(
            setup().collecting(),
        )),
        Box::pin(scenarios::letters_are_listed_edited_and_deleted(
            setup().collecting(),
        )),
        Box::pin(scenarios::letters_of_another_service_are_left_alone(setup())),
        Box::pin(scenarios::letters_of_another_service_are_left_alone(
            setup().with_named_queue(),
        )),
        Box::pin(scenarios::letters_of_another_service_are_left_alone(
            setup().collecting(),
        )),
        Box::pin(in_memory::stuck_message_is_run_dead_lettered_and_deleted(
            setup(),
        )),
        Box::pin(scenarios::letters_of_a_namesake_are_left_alone(setup())),
        Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
            setup().collecting(),
        )),
        Box::pin(scenarios::without_a_table_letters_are_counted_and_retried_in_order(setup())),
        Box::pin(scenarios::failed_edit_keeps_the_original_without_a_table(
            setup(),
        )),
        Box::pin(scenarios::id_and_timestamp_outlast_a_failed_retry(setup())),
        Box::pin(scenarios::reply_is_sent_once_in_each_ack_mode(setup())),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_on_the_embedded_broker() {
    with_browser(Setup::embedded).await;
    Box::pin(scenarios::renamed_listener_keeps_its_letters(
        Setup::embedded().collecting(),
    ))
    .await;
    Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
        Setup::embedded().collecting(),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_on_a_corriere_server() {
    let peer = Peer::corriere().await;
    with_browser(|| Setup::remote(peer.url())).await;
    Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
        Setup::remote(peer.url()),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn dead_letters_on_activemq() {
    let peer = Peer::activemq();
    with_browser(|| Setup::remote(peer.url())).await;
    Box::pin(scenarios::actions_reach_beyond_what_a_summary_counts(
        Setup::remote(peer.url()),
        450,
    ))
    .await;
    let setup = || Setup::remote(peer.url());
    run_all(vec![
        // ActiveMQ itself makes no dead letter for a subscription without a name.
        Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
            setup().with_named_queue(),
        )),
        Box::pin(in_memory::stuck_message_is_run_dead_lettered_and_deleted(
            setup(),
        )),
        Box::pin(in_memory::stuck_message_is_run_dead_lettered_and_deleted(
            setup().without_groups(),
        )),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn activemq_gets_no_queue_from_a_summary_and_can_retry_a_letter_that_failed_again() {
    let mut broker = ActiveMq::start();
    let setup = Setup::remote(broker.url());
    let handler = Handler::failing(outage);
    let app = setup
        .start([handler.listener("orders").queue(&setup.name)])
        .await;
    let letters = app.service();
    wait_for_count(&letters, "orders", 0).await;
    let options = app.listener_registry().all()[0]
        .settings()
        .factory
        .connect_options();
    let survey = Source::new(broker.url(), options)
        .unwrap()
        .survey()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(survey.queues, [setup.name.as_str().into()]);

    setup.send(&app, &setup.name, 0..3).await;
    wait_for_count(&letters, "orders", 3).await;
    assert_eq!(tally(letters.dead("orders").retry().await.unwrap()), [0, 3]);
    handler.repair();
    broker.retry_dead_letters(&format!("DLQ.{}", setup.name));
    wait_until("ActiveMQ has retried the letters", || {
        handler.handled().len() == 3
    })
    .await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Artemis; run `cargo xtask release-check versions`"]
async fn dead_letters_on_artemis() {
    let server = Artemis::start();
    // The scenarios share one dead-letter queue, in which Artemis gives each group to one consumer
    // at a time.
    with_browser(|| Setup::remote(server.url()).without_groups()).await;
    Box::pin(scenarios::letters_are_listed_edited_and_deleted(
        Setup::remote(server.url()),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn dead_letters_on_postgres() {
    let database = shared_postgres().create("dead_letters");
    let separator = if database.contains('?') { '&' } else { '?' };
    let url = format!("{database}{separator}postgres.lease=5000");
    with_browser(|| Setup::remote(&url)).await;
    Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
        Setup::remote(&url),
    ))
    .await;
    Box::pin(scenarios::letters_are_listed_edited_and_deleted(
        Setup::remote(&url).collecting_in(&database),
    ))
    .await;
    Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
        Setup::remote(&url).collecting_in(&database),
    ))
    .await;
    Box::pin(handlers::inbox_handles_a_retried_letter_once(
        Setup::remote(&database).with_database(&database),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MariaDB; run `cargo xtask interop`"]
async fn dead_letters_in_mariadb() {
    let database = Database::mariadb();
    Box::pin(scenarios::letters_are_listed_edited_and_deleted(
        Setup::embedded().collecting_in(&database.url()),
    ))
    .await;
    Box::pin(scenarios::letters_of_a_namesake_are_left_alone(
        Setup::embedded().collecting_in(&database.url()),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn dead_letters_on_rabbitmq() {
    let peer = Peer::rabbitmq();
    without_browser(|| Setup::remote(peer.url()).without_groups()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn dead_letters_on_nats() {
    let nats = Nats::start(1, "");
    let setup = || Setup::remote(&nats.url()).without_groups();
    without_browser(setup).await;
    Box::pin(scenarios::renamed_listener_keeps_its_letters(setup())).await;
    Box::pin(scenarios::count_is_unknown_behind_many_letters_of_others(
        setup().collecting(),
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn dead_letters_on_kafka() {
    let with_options = |options: &str| {
        let url = Kafka::shared().url_for(corriere_core::ConnectionId::unique().as_str());
        Setup::remote(&format!("{url}&{options}"))
    };
    let partitioned = |count: u32| with_options(&format!("kafka.partitions={count}"));
    let setup = || partitioned(1);
    run_all(vec![
        Box::pin(without_browser(setup)),
        Box::pin(
            scenarios::letter_without_room_for_its_new_cause_does_not_end_a_retry(
                setup(),
                with_options("kafka.partitions=1&kafka.message.max.bytes=2000000"),
            ),
        ),
        Box::pin(scenarios::letters_of_another_service_are_left_alone(
            partitioned(3),
        )),
        Box::pin(scenarios::letters_are_listed_edited_and_deleted(
            partitioned(3).collecting(),
        )),
        Box::pin(scenarios::raw_headers_outlast_a_failed_retry(setup())),
        Box::pin(scenarios::raw_headers_outlast_a_failed_retry(
            setup().collecting(),
        )),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn actions_reach_beyond_the_letters_that_a_summary_counts() {
    let setup = Setup::embedded().in_memory();
    Box::pin(scenarios::actions_reach_beyond_what_a_summary_counts(
        setup, 50_050,
    ))
    .await;
}
