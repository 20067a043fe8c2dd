//! A process keeps its lease and its messages through resets, lost answers and outages.

use corriere_core::internal::ConsumerInternals;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::*;

fn reconnect(proxy: &FaultProxy) {
    proxy.set_target(&format!("tcp://127.0.0.1:{}", shared_postgres().port()));
}

/// Runs three rounds of grouped jobs in two processes, and terminates their oldest session after
/// each `pause`.
async fn run_jobs_while_sessions_end(database: &str, job: Duration, pause: Duration) {
    let (server, calls) = (shared_postgres(), Calls::default());
    let url = server.create(database);
    let peers = [(); 2].map(|()| Schema("jobs").process_at(&url, ""));
    let texts = [
        "a 1", "a 2", "a 3", "b 1", "b 2", "b 3", "c 1", "c 2", "c 3",
    ];
    let containers = peers.each_ref().map(|peer| {
        let log = calls.clone();
        let listener = ListenerDef::new("jobs", move |delivery: Delivery| {
            log.0.lock().unwrap().push(DeliverySummary::of(&delivery));
            sleep(job)
        });
        start(listener, peer, "", "3-3")
    });
    send(&peers[0], texts).await;
    let terminate = "SELECT pg_terminate_backend(pid) FROM (SELECT pid FROM pg_stat_activity \
                     WHERE datname = current_database() AND usename = 'corriere' ORDER BY backend_start LIMIT 1) AS oldest";
    for _ in 0..(3 * job).div_duration_f32(pause) as u32 {
        sleep(pause).await;
        server.execute(database, terminate);
    }

    calls.wait_for(texts.len()).await;
    wait_until("all jobs are done", || {
        server.execute(database, "SELECT count(*) FROM jobs.queue_messages") == "0"
    })
    .await;
    let mut calls = calls.all();
    calls.sort_by_key(|call| call.text.chars().next());
    assert_eq!(calls, texts.map(first));
    for container in containers {
        or_timeout(container.stop()).await;
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn jobs_run_once_while_sessions_are_terminated() {
    run_jobs_while_sessions_end("resets", Duration::from_secs(1), Duration::from_millis(200)).await;
}

#[tokio::test]
#[ignore = "takes more than a minute; run `cargo xtask release-check slow`"]
async fn jobs_of_25_seconds_run_once_while_a_session_is_terminated_every_two_seconds() {
    run_jobs_while_sessions_end(
        "long_resets",
        Duration::from_secs(25),
        Duration::from_secs(2),
    )
    .await;
}

/// Runs `operation`, and cuts its connection while the server has its statement, which commits
/// afterwards.
async fn lose_the_answer<T>(
    schema: Schema,
    proxy: &FaultProxy,
    operation: impl Future<Output = T>,
) -> T {
    let mut blocker = PgConnection::connect(&shared_postgres().url())
        .await
        .unwrap();
    let lock = format!("BEGIN; LOCK {}.queue_messages IN EXCLUSIVE MODE", schema.0);
    blocker.execute(AssertSqlSafe(lock)).await.unwrap();
    let fault = async {
        let is_waiting = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 'queue_messages'::regclass AND NOT granted";
        schema.wait_for(is_waiting, "t").await;
        proxy.cut();
        blocker.execute("COMMIT").await.unwrap();
    };
    tokio::join!(or_timeout(Box::pin(operation)), fault).0
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn claim_and_commit_whose_answers_are_lost_take_effect_once() {
    let schema = Schema("lost_answers");
    let (process, proxy) = schema.process_behind_proxy("").await;
    send(&process, ["a 1", "a 2", "a 3"]).await;
    // On a busy machine, the commit would give up on the test's lock.
    schema.sql("ALTER FUNCTION queue_commit RESET lock_timeout");
    let session = process.session(AcknowledgeMode::Transacted).await;
    let consumer = session
        .create_consumer_with_prefetch(&jobs(), 0)
        .await
        .unwrap();
    assert_eq!(DeliverySummary::of(&next(&consumer).await), first("a 1"));
    assert_eq!(
        DeliverySummary::of(&lose_the_answer(schema, &proxy, next(&consumer)).await),
        first("a 2")
    );

    send_in(&session, "output").await;
    lose_the_answer(schema, &proxy, session.commit())
        .await
        .unwrap();
    assert_eq!(
        receive_summaries(&consumer, 2).await,
        [first("a 3"), first("output")]
    );
    session.commit().await.unwrap();
    assert_eq!(schema.sql("SELECT count(*) FROM queue_messages"), "0");
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn outage_beyond_the_lease_costs_neither_a_running_job_nor_a_subscription() {
    let schema = Schema("long_outage");
    let (process, proxy) = schema.mortal_process().await;
    let (calls, finish) = (Calls::default(), Arc::new(Semaphore::new(0)));
    let (log, gate) = (calls.clone(), Arc::clone(&finish));
    let listener = ListenerDef::new("jobs", move |delivery: Delivery| {
        log.0.lock().unwrap().push(DeliverySummary::of(&delivery));
        let gate = Arc::clone(&gate);
        async move { drop(gate.acquire().await) }
    });
    let (session, topic) = (
        process.session(AcknowledgeMode::Auto).await,
        Destination::topic("prices").unwrap(),
    );
    let subscriber = session.create_consumer(&topic).await.unwrap();
    send_text(&session, &topic, "prefetched").await;
    let sender = process.session(AcknowledgeMode::Auto).await;
    send(&process, ["a 1"]).await;
    let container = start(listener, &process, "", "1");
    calls.wait_for(1).await;
    wait_until("the event has been prefetched", || {
        subscriber.has_buffered()
    })
    .await;

    proxy.go_offline();
    wait_until("the listener reports the outage", || {
        container.status().connection_error.is_some()
    })
    .await;
    schema
        .wait_for(
            "SELECT bool_and(renewed_at + lease < now()) FROM queue_leases",
            "t",
        )
        .await;
    assert!(
        subscriber.try_receive_unacked().is_none(),
        "a message starts although its lease may have ended"
    );
    // A connection with nothing to lose does not keep its caller waiting.
    or_timeout(sender.send(&jobs(), &message("refused"), &SendOptions::default()))
        .await
        .unwrap_err();
    finish.add_permits(1);

    reconnect(&proxy);
    send(&process, ["a 2"]).await;
    assert_eq!(calls.wait_for(2).await, [first("a 1"), first("a 2")]);
    assert_eq!(
        DeliverySummary::of(&next(&subscriber).await),
        first("prefetched")
    );
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn listener_stops_during_an_outage() {
    let (process, proxy) = Schema("stop_in_outage").mortal_process().await;
    send(&process, ["hang"]).await;
    let (container, calls) = listen(&process, "", "1");
    calls.wait_for(1).await;
    proxy.go_offline();
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn connection_ends_if_the_next_server_does_not_know_its_claim() {
    let schema = Schema("forgotten_claim");
    let (process, proxy) = schema.process_behind_proxy("").await;
    send(&process, ["job"]).await;
    let holder = consumer(&process, 0).await;
    let delivery = next(&holder).await;
    let renewed = format!(
        "SELECT bool_or(renewed_at > '{}') FROM queue_leases",
        schema.sql("SELECT now()")
    );
    schema.wait_for(&renewed, "t").await;
    schema.sql("UPDATE queue_messages SET state = 'ready', consumer = NULL");
    proxy.cut();
    wait_until("the loss is confirmed", || {
        !delivery.session().connection().is_open()
    })
    .await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn stop_during_an_outage_waits_to_acknowledge_the_finished_jobs() {
    let schema = Schema("finished_in_outage");
    let (process, proxy) = schema.process_behind_proxy("").await;
    let calls = Calls::default();
    let finish = Arc::new(Semaphore::new(0));
    let log = calls.clone();
    let gate = Arc::clone(&finish);
    let listener = ListenerDef::new("jobs", move |delivery: Delivery| {
        log.0.lock().unwrap().push(DeliverySummary::of(&delivery));
        let gate = Arc::clone(&gate);
        async move { drop(gate.acquire().await) }
    });
    let mut settings =
        ContainerSettings::new(process.factory(""), jobs(), Arc::new(JsonConverter::new()));
    settings.concurrency = "4-4".parse().unwrap();
    let container = ListenerContainer::start(listener, settings).unwrap();
    send(&process, ["1", "2", "3", "4"]).await;
    calls.wait_for(4).await;

    proxy.go_offline();
    finish.add_permits(4);
    wait_until("the jobs have finished", || container.status().handled == 4).await;
    let outage = async {
        // A client that has nothing to lose gives up sooner than this.
        sleep(Duration::from_secs(5)).await;
        reconnect(&proxy);
    };
    let stop = async {
        or_timeout(container.stop()).await;
        assert_eq!(schema.sql("SELECT count(*) FROM queue_messages"), "0");
    };
    tokio::join!(outage, stop);
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn receipts_for_lost_answers_do_not_pile_up_while_a_connection_is_open() {
    let schema = Schema("receipts");
    let peer = schema.process("");
    let session = peer.session(AcknowledgeMode::Auto).await;
    for _ in 0..20 {
        send_in(&session, "job").await;
    }

    // A commit that had to be repeated keeps its receipt, so a busy machine can leave a few.
    let receipts = schema.sql("SELECT count(*) FROM queue_receipts");
    assert!(receipts.parse::<u32>().unwrap() < 10, "{receipts} receipts");
}
