//! The results of a job's runs, as each instance shows them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere::prelude::*;
use corriere_tests::admin_client::AdminClient;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::http_client;
use serde_json::{Value, json};
use sqlx::{AnyPool, AssertSqlSafe, Executor};

use super::start;

const ERROR: &str = "Müller's disk is full 🦀";
const RUN: &str = "POST jobs/report/run";

#[derive(Default)]
struct Disk {
    is_repaired: AtomicBool,
    hangs: AtomicBool,
}

#[corriere::scheduled(
    id = "report",
    cron = "0 3 29 2 *",
    redelivery(maximum_redeliveries = 0)
)]
async fn report(disk: Bean<Arc<Disk>>) -> anyhow::Result<()> {
    if disk.hangs.swap(false, Ordering::SeqCst) {
        std::future::pending::<()>().await;
    }
    anyhow::ensure!(disk.is_repaired.load(Ordering::SeqCst), ERROR);
    Ok(())
}

/// A broker and a database, on which a test starts instances.
struct Deployment {
    broker: Application,
    broker_name: String,
    url: String,
    disk: Arc<Disk>,
}

impl Deployment {
    async fn new(test: &str, url: &str) -> Self {
        let (database, _) = url.split_once(':').unwrap();
        let broker_name = format!("jobs-{test}-{database}");
        let broker = Application::without_config()
            .listeners([])
            .set("broker.name", broker_name.as_str())
            .set("broker.persistent", false);
        Self {
            broker: broker.start().await.unwrap(),
            broker_name,
            url: url.to_owned(),
            disk: Arc::default(),
        }
    }

    fn instance(&self) -> corriere::ApplicationBuilder {
        Application::without_config()
            .listeners([report::DEF])
            .bean(Arc::clone(&self.disk))
            .set(
                "connection_factories.default.url",
                format!("vm://{}", self.broker_name),
            )
            .set("data_sources.db.url", self.url.as_str())
    }
}

fn job(console: &AdminClient) -> Value {
    console.get("jobs")[0].clone()
}

async fn wait_for_error(console: &AdminClient, error: &str) -> Value {
    wait_until(error, || job(console)["last_result"]["error"] == error).await;
    job(console)
}

async fn every_instance_shows_the_result_of_a_manual_run_also_after_a_restart(url: &str) {
    let service = Deployment::new("results", url).await;
    let (web, console) = start(service.instance().send_only()).await;
    let worker = service.instance().start().await.unwrap();

    // Nobody has opened the page of the jobs, but the navigation must already show the failure.
    console.ok(RUN, "");
    wait_until("the job counts as failing", || {
        console.get("overview")["failing_jobs"] == 1
    })
    .await;
    let failed = wait_for_error(&console, ERROR).await;
    assert_eq!(
        json!([failed["is_failing"], failed["last_success"]]),
        json!([true, null])
    );

    worker.stop().await;
    let (worker, restarted) = start(service.instance()).await;
    let shown = wait_for_error(&restarted, ERROR).await;
    assert_eq!(shown["last_result"], failed["last_result"]);
    let management = worker.management_url().unwrap();
    let public = |path| http_client::get(management.trim_start_matches("http://"), path).1;
    wait_until("health has the failure", || {
        public("/health/ready").contains("the latest attempt failed")
    })
    .await;
    for path in ["/health/ready", "/metrics"] {
        assert!(!public(path).contains("disk is full"), "{path}");
    }

    service.disk.is_repaired.store(true, Ordering::SeqCst);
    console.ok(RUN, "");
    wait_until("the job has completed", || {
        job(&console)["last_success"].is_u64()
    })
    .await;
    let completed = job(&console);
    assert_eq!(completed["last_success"], completed["last_result"]["at"]);
    assert_eq!(
        json!([
            completed["is_failing"],
            completed["last_result"]["error"],
            completed["last_run"]
        ]),
        json!([false, null, null]),
        "no occurrence has been due yet"
    );

    // A cancelled run never returns to the job's middleware.
    service.disk.hangs.store(true, Ordering::SeqCst);
    console.ok(RUN, "");
    wait_until("the run hangs", || {
        !service.disk.hangs.load(Ordering::SeqCst)
    })
    .await;
    let running = || restarted.get("listeners/report")["running"][0]["id"].clone();
    wait_until("the run is listed", || running().is_string()).await;
    let id = json!({ "id": running() }).to_string();
    restarted.ok("POST listeners/report/cancel", &id);
    let cancelled = wait_for_error(&console, "an operator cancelled the handler").await;
    assert_eq!(cancelled["last_success"], completed["last_success"]);

    for app in [web, worker, service.broker] {
        app.stop().await;
    }
}

async fn result_is_hidden_after_a_run_of_a_release_that_stores_none(url: &str) {
    let service = Deployment::new("upgrade", url).await;
    let (app, console) = start(service.instance()).await;
    console.ok(RUN, "");
    wait_for_error(&console, ERROR).await;

    let pool: AnyPool = app.bean("db").unwrap();
    let time = corriere_core::Clock::system().now().0 + 1_000;
    let run = format!("UPDATE corriere_jobs SET claimed = {time}, completed = {time}");
    pool.execute(AssertSqlSafe(run)).await.unwrap();
    wait_until("the later run counts", || {
        let it = job(&console);
        json!([it["is_failing"], it["last_result"], it["last_success"]])
            == json!([false, null, time])
    })
    .await;

    app.stop().await;
    service.broker.stop().await;
}

async fn manual_run_ends_the_failure_of_a_job_whose_runs_may_overlap(url: &str) {
    let service = Deployment::new("overlap", url).await;
    let (app, console) = start(
        service
            .instance()
            .set("listeners.report.allow_overlap", true),
    )
    .await;
    console.ok(RUN, "");
    wait_for_error(&console, ERROR).await;
    // A scheduled run has failed too.
    let pool: AnyPool = app.bean("db").unwrap();
    let failure = "UPDATE corriere_jobs SET failed = claimed";
    pool.execute(failure).await.unwrap();

    service.disk.is_repaired.store(true, Ordering::SeqCst);
    console.ok(RUN, "");
    wait_until("the job has recovered", || {
        job(&console)["is_failing"] == false
    })
    .await;

    app.stop().await;
    service.broker.stop().await;
}

async fn run_of_a_paused_job_says_that_it_waits(url: &str) {
    let service = Deployment::new("paused", url).await;
    let (app, console) = start(service.instance()).await;
    console.ok("POST listeners/report/pause", "");
    wait_until("the job is paused", || job(&console)["state"] == "paused").await;

    let (status, answer) = console.call(RUN, "");
    assert!(
        status == 202 && answer.contains("is paused"),
        "{status} {answer}"
    );
    console.ok("POST listeners/report/resume", "");
    wait_for_error(&console, ERROR).await;

    app.stop().await;
    service.broker.stop().await;
}

on_each_database! {
    postgres_options = "?postgres.schema=public";
    every_instance_shows_the_result_of_a_manual_run_also_after_a_restart,
    result_is_hidden_after_a_run_of_a_release_that_stores_none,
    manual_run_ends_the_failure_of_a_job_whose_runs_may_overlap,
    run_of_a_paused_job_says_that_it_waits,
}
