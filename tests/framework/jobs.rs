//! Tests recurring jobs, with their progress in the embedded broker and in a database.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use corriere::core::Timestamp;
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_broker::internal::BrokerInternals;
use corriere_container::internal::ListenerContainerInternals;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::broker_helpers::{TestBroker, with_clock_running};
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::http_client::get;
use tokio::sync::{Semaphore, mpsc};

const STORES: [&str; 2] = ["", "data_sources.db.url = 'sqlite:unused'"];
const HOUR: u64 = 3_600;
const QUEUE: &str = "jobs.optional.report_hour";

#[corriere::scheduled(
    cron = "0 * * * *",
    zone = "UTC",
    send_to = "hours",
    redelivery(maximum_redeliveries = 0)
)]
async fn report_hour(occurrence: Occurrence, is_failing: Bean<AtomicBool>) -> anyhow::Result<u64> {
    anyhow::ensure!(
        !is_failing.swap(false, Ordering::Relaxed),
        "the test makes this run fail"
    );
    Ok(occurrence.time.0 / 1_000 / HOUR % 24)
}

async fn start(config: &str) -> RunningTestApp {
    TestApp::new()
        .config(config)
        .listeners([report_hour::DEF])
        .bean(AtomicBool::new(false))
        .start()
        .await
}

/// Advances the clock, and returns the hours that the job has reported since the last call.
async fn runs_after(app: &RunningTestApp, seconds: u64) -> Vec<u64> {
    app.advance(secs(seconds));
    app.idle().await;
    let (template, mut hours) = (
        app.template().with_receive_timeout(ReceiveTimeout::NoWait),
        Vec::new(),
    );
    while let Some(hour) = template.receive_and_convert_from("hours").await.unwrap() {
        hours.push(hour);
    }
    hours
}

#[tokio::test]
async fn restarts_neither_repeat_nor_reset_a_job_and_missed_occurrences_collapse() {
    for config in STORES {
        let app = start(config).await;
        assert!(runs_after(&app, HOUR - 1).await.is_empty());
        let app = app.restart().await;
        assert_eq!(runs_after(&app, 1).await, [1]);
        // The crash must not undo the acknowledgement of the report.
        app.idle().await;
        let app = app.crash().await;
        assert!(runs_after(&app, 1).await.is_empty());

        let app = app.stop().await;
        app.advance(secs(5 * HOUR));
        let app = app.start().await;
        assert_eq!(runs_after(&app, 0).await, [6]);
        let detail = || {
            app.application().health().liveness().components["jobs.report_hour"]
                .detail
                .clone()
        };
        let expected = "last run: 2026-01-01T06:00:00Z, next run: 2026-01-01T07:00:00Z";
        wait_until("the health report shows the run", || {
            detail().as_deref() == Some(expected)
        })
        .await;
    }
}

#[tokio::test]
async fn stored_progress_is_not_reported_as_a_waiting_message() {
    let app = start("").await;
    let status = app
        .broker()
        .destination_status(&queue(&format!("corriere.progress.{QUEUE}")))
        .unwrap();
    assert_eq!(
        (
            status.stats.pending,
            status.oldest_message_age,
            status.wait_reasons.len()
        ),
        (1, None, 0)
    );
}

#[tokio::test]
async fn failed_run_is_dead_lettered_and_can_be_retried_after_later_runs() {
    for config in STORES {
        let app = start(config).await;
        app.bean_by_type::<Bean<AtomicBool>>()
            .store(true, Ordering::Relaxed);
        assert!(runs_after(&app, HOUR).await.is_empty());
        let status = || app.application().health().liveness().components["jobs.report_hour"].status;
        wait_until("the job is degraded", || status() == HealthStatus::Degraded).await;
        assert_eq!(runs_after(&app, HOUR).await, [2]);
        app.send_message(QUEUE, &app.dead_letters(QUEUE).await[0])
            .await;
        assert_eq!(runs_after(&app, 0).await, [1]);
    }
}

#[tokio::test]
async fn failed_occurrence_does_not_delay_the_next_one() {
    let app = start(
        "listeners.report_hour.redelivery = { maximum_redeliveries = 1, initial_delay = '150m' }",
    )
    .await;
    app.bean_by_type::<Bean<AtomicBool>>()
        .store(true, Ordering::Relaxed);
    assert!(runs_after(&app, HOUR).await.is_empty());
    assert_eq!(runs_after(&app, HOUR).await, [2]);
}

#[tokio::test]
async fn success_supersedes_the_retries_of_earlier_runs_unless_runs_may_overlap() {
    for (allow_overlap, expected) in [(false, &[][..]), (true, &[1])] {
        let redelivery = "redelivery = { maximum_redeliveries = 1, initial_delay = '90m' }";
        let app = start(&format!(
            "[listeners.report_hour]\nallow_overlap = {allow_overlap}\n{redelivery}"
        ))
        .await;
        app.bean_by_type::<Bean<AtomicBool>>()
            .store(true, Ordering::Relaxed);
        assert!(runs_after(&app, HOUR).await.is_empty());
        assert_eq!(runs_after(&app, HOUR).await, [2]);
        assert_eq!(runs_after(&app, HOUR - 1).await, expected);
        app.idle().await.assert_empty(QUEUE);
    }
}

/// The occurrence of each call of `report_late`.
type Calls = Mutex<Vec<Timestamp>>;

/// Postpones each occurrence five times.
#[corriere::scheduled(cron = "0 * * * *", zone = "UTC", send_to = "hours")]
async fn report_late(occurrence: Occurrence, calls: Bean<Calls>) -> Result<u64, ListenerError> {
    let mut calls = calls.lock().unwrap();
    calls.push(occurrence.time);
    if calls
        .iter()
        .filter(|time| **time == occurrence.time)
        .count()
        <= 5
    {
        return Err(ListenerError::postpone(
            secs(HOUR - 60),
            "the data has not arrived",
        ));
    }
    Ok(occurrence.time.0 / 1_000 / HOUR % 24)
}

#[corriere::test]
async fn only_the_oldest_postponed_occurrence_keeps_coming_back(app: TestApp) {
    let app = app
        .listeners([report_late::DEF])
        .bean(Calls::default())
        .start()
        .await;
    let mut hours = Vec::new();
    for _ in 0..6 {
        hours.extend(runs_after(&app, HOUR).await);
    }
    assert_eq!(hours, [1]);
    // Without skipping, there would be 16 calls or more.
    let calls = app.bean_by_type::<Bean<Calls>>().lock().unwrap().len();
    assert!(calls <= 12, "{calls} calls");
}

#[tokio::test]
async fn backlog_collapses_unless_runs_may_overlap() {
    for (allow_overlap, expected) in [(false, &[1][..]), (true, &[1, 2, 3])] {
        let app = start(&format!(
            "[listeners.report_hour]\nallow_overlap = {allow_overlap}"
        ))
        .await;
        // The job goes on claiming occurrences while an operator has paused its queue.
        let handle = app.broker().queue(QUEUE).unwrap();
        handle.pause().await.unwrap();
        for occurrences in 1..=3 {
            app.advance(secs(HOUR));
            let is_claimed = || app.broker().counts(&queue(QUEUE)).unwrap().pending == occurrences;
            wait_until("the occurrence is claimed", is_claimed).await;
        }
        handle.resume().await.unwrap();
        assert_eq!(runs_after(&app, HOUR - 1).await, expected);
    }
}

#[corriere::scheduled(every = "1h", send_to = "hours", redelivery(maximum_redeliveries = 0))]
async fn outlasts_deployment(
    shutdown: Shutdown,
    runs: Bean<Semaphore>,
) -> Result<u64, ShuttingDown> {
    runs.add_permits(1);
    if runs.available_permits() < 3 {
        shutdown.requested().await;
    }
    shutdown.check().map(|()| 1)
}

#[tokio::test]
async fn interrupted_run_has_not_failed_and_the_next_instance_repeats_it() {
    for config in STORES {
        let app = TestApp::new()
            .config(config)
            .listeners([outlasts_deployment::DEF]);
        let mut app = app.bean(Semaphore::new(0)).start().await;
        let runs = app.bean_by_type::<Bean<Semaphore>>();
        app.advance(secs(HOUR));
        for run in 1..=2 {
            wait_until("the job is running", || runs.available_permits() == run).await;
            let health = app.application().health().liveness();
            assert_eq!(
                health.components["jobs.outlasts_deployment"].status,
                HealthStatus::Up
            );
            app = app.restart().await;
        }
        assert_eq!(runs_after(&app, 0).await, [1]);
    }
}

#[tokio::test]
async fn overlapping_job_catches_up_only_after_a_short_outage() {
    let app = start("listeners.report_hour = { every = '20s', allow_overlap = true }").await;
    assert_eq!(runs_after(&app, 80).await.len(), 4);
    assert_eq!(runs_after(&app, 81).await.len(), 1);
}

#[tokio::test]
async fn job_follows_only_a_large_step_back_of_the_clock() {
    for config in STORES {
        let app = start(config).await;
        let set_back = |hours: u64| {
            app.clock()
                .set(Timestamp(app.clock().now().0 - hours * HOUR * 1_000));
        };
        assert_eq!(runs_after(&app, 10 * HOUR).await, [10]);
        set_back(1);
        assert!(runs_after(&app, 0).await.is_empty() && runs_after(&app, HOUR).await.is_empty());
        set_back(8);
        assert!(runs_after(&app, 0).await.is_empty());
        assert_eq!(runs_after(&app, HOUR).await, [3]);
    }
}

#[tokio::test]
async fn configured_period_replaces_the_cron_expression() {
    let app = start("listeners.report_hour.every = '2h'").await;
    assert_eq!(runs_after(&app, 3 * HOUR).await, [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_the_last_and_the_next_run() {
    let broker = TestBroker::start();
    let next_hour = (broker.clock.now().0 / 1_000 / HOUR + 1) * HOUR;
    let builder = application_builder("management.listen = '127.0.0.1:0'");
    let builder = builder
        .connection_factory("broker", broker.factory(""))
        .clock(broker.clock.clone());
    let job = ListenerDef::new("measured", async || {}).set("every", "1h");
    let app = builder.add_listener(job).start().await.unwrap();
    broker.clock.advance(secs(HOUR));
    let url = app.management_url().unwrap();
    for (name, time) in [("last", next_hour), ("next", next_hour + HOUR)] {
        let sample =
            format!("corriere_job_{name}_run_timestamp_seconds{{job_id=\"measured\"}} {time}");
        wait_until(&sample, || {
            get(url.trim_start_matches("http://"), "/metrics")
                .1
                .contains(&sample)
        })
        .await;
    }
    app.stop().await;
}

#[test]
fn invalid_job_fails_the_configuration_check() {
    for (config, expected) in [
        (
            "listeners.report_hour.cron = '61 * * * *'",
            "a cron expression such as",
        ),
        ("listeners.report_hour.cron = '0 0 30 2 *'", "never matches"),
        (
            "listeners.report_hour.zone = 'Europe/Atlantis'",
            "a time zone such as",
        ),
        (
            "listeners.report_hour.every = '0s'",
            "listeners.report_hour.every",
        ),
        (
            "listeners.report_hour = { every = '1h', zone = 'UTC' }",
            "either `every`",
        ),
        (
            "listeners.report_hour.topic = 'hours'",
            "one queue of its own",
        ),
        (
            "connection_factories.default.url = 'tcp://127.0.0.1:1'",
            "`[data_sources.NAME]`",
        ),
        (
            "data_sources = { a.url = 'sqlite:a', b.url = 'sqlite:b' }",
            "`a` or `b`",
        ),
    ] {
        let builder = application_builder(config)
            .add_listener(report_hour::DEF)
            .bean(AtomicBool::new(false));
        let error = builder.check().unwrap_err().to_string();
        assert!(error.contains(expected), "{config}: {error}");
    }
}

/// The tests of the outbox run this scenario on each database.
pub(crate) async fn runs_of_two_instances_do_not_overlap(url: &str) {
    let broker = TestBroker::start();
    let (sender, mut events) = mpsc::unbounded_channel();
    let permits = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&permits);
    let handler = move || {
        let (sender, gate) = (sender.clone(), Arc::clone(&gate));
        async move {
            sender.send("start").unwrap();
            gate.acquire().await.unwrap().forget();
            sender.send("end").unwrap();
        }
    };
    let job = ListenerDef::new("slow", handler)
        .set("every", "1h")
        .set("prefetch", "0");
    let mut apps = Vec::new();
    for _ in 0..2 {
        let builder =
            application_builder("data_sources.db.lease = '10m'").set("data_sources.db.url", url);
        let builder = builder
            .connection_factory("broker", broker.factory(""))
            .clock(broker.clock.clone());
        apps.push(builder.add_listener(job.clone()).start().await.unwrap());
    }
    broker.clock.advance(secs(HOUR));
    assert_eq!(or_timeout(events.recv()).await, Some("start"));

    // An operator starts another run, which reaches the idle instance.
    broker.send(&queue("jobs.slow"), ["now"]).await;
    let has_received = |app: &Application| {
        let status = app.listener_registry().get("slow").unwrap().status();
        status.busy > 0 || status.failed > 0
    };
    wait_until("both instances have a message", || {
        apps.iter().all(has_received)
    })
    .await;
    assert!(
        tokio::time::timeout(secs(1) / 2, events.recv())
            .await
            .is_err(),
        "the runs overlap"
    );
    permits.add_permits(2);
    for expected in ["end", "start", "end"] {
        assert_eq!(
            with_clock_running(&broker.clock, or_timeout(events.recv())).await,
            Some(expected)
        );
    }
    broker
        .wait_until(&queue("jobs.slow"), |stats| stats.pending == 0)
        .await;
    for app in apps {
        app.stop().await;
    }
}

on_each_database! {
    postgres_options = "?postgres.schema=public";
    job_is_degraded_while_it_waits_for_the_lease_of_a_crashed_run,
}

async fn job_is_degraded_while_it_waits_for_the_lease_of_a_crashed_run(url: &str) {
    let broker = TestBroker::start();
    let app = application_builder("")
        .set("data_sources.db.url", url)
        .connection_factory("broker", broker.factory(""))
        .add_listener(ListenerDef::new("sweep", async || {}).set("every", "1000h"))
        .start()
        .await
        .unwrap();
    let pool = app.bean::<sqlx::AnyPool>("db").unwrap();
    let execute = async |statement: String| {
        let statement = sqlx::raw_sql(sqlx::AssertSqlSafe(statement));
        statement.execute(&pool).await.unwrap();
    };
    let health = async || app.health().readiness().await.components["jobs.sweep"].clone();
    let wait_for = async |status| {
        while health().await.status != status {
            tokio::time::sleep(secs(1) / 20).await;
        }
    };

    // Another instance runs the job, and has just renewed its lease of ten minutes.
    let now = corriere::core::Clock::system().now().0;
    execute(format!(
        "INSERT INTO corriere_service (kind, name, content, version, expires_at) \
         VALUES ('lease', 'job jobs.sweep', '600000 other', {}, {})",
        now + 600_000,
        now + 3_600_000
    ))
    .await;
    let container = app.listener_registry().get("sweep").unwrap();
    let job = container.settings().job.clone().unwrap();
    wait_until("the run is seen", || job.status().is_running).await;
    assert_eq!(health().await.status, HealthStatus::Up);

    let renewed_at = now - 20_000;
    execute(format!(
        "UPDATE corriere_service SET version = {renewed_at} WHERE name = 'job jobs.sweep'"
    ))
    .await;
    or_timeout(wait_for(HealthStatus::Degraded)).await;
    assert!(job.status().to_string().contains("lease"));

    execute("DELETE FROM corriere_service WHERE name = 'job jobs.sweep'".to_owned()).await;
    or_timeout(wait_for(HealthStatus::Up)).await;
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_is_cancelled_when_its_lease_ends() {
    let (directory, broker) = (tempfile::tempdir().unwrap(), TestBroker::start());
    let permits = Arc::new(Semaphore::new(1));
    let gate = Arc::clone(&permits);
    let handler = move || {
        let gate = Arc::clone(&gate);
        async move {
            let _running = gate.acquire().await.unwrap();
            std::future::pending::<()>().await;
        }
    };
    let builder = application_builder("data_sources.db.lease = '1s'")
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/jobs.db", directory.path().display()),
        )
        .connection_factory("broker", broker.factory(""))
        .clock(broker.clock.clone());
    let app = builder
        .add_listener(ListenerDef::new("endless", handler).set("every", "1h"))
        .start()
        .await
        .unwrap();
    broker.clock.advance(secs(HOUR));
    wait_until("the run has begun", || permits.available_permits() == 0).await;

    // While this transaction has the write lock, the lease cannot be renewed.
    let transaction = app
        .bean::<sqlx::AnyPool>("db")
        .unwrap()
        .begin_write()
        .await
        .unwrap();
    let locked_at = std::time::Instant::now();
    wait_until("the run is cancelled", || permits.available_permits() == 1).await;
    assert!(
        locked_at.elapsed() > secs(2),
        "a job's lease must be much longer than `lease`"
    );
    transaction.rollback().await.unwrap();
    app.stop().await;
}
