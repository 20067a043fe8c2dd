//! Resolves incidents in Chromium, through a web process beside two worker processes. The steps are
//! in `node/incidents.js`.
//!
//! The script breaks something by creating a file in a directory, and the handlers record their
//! work there.

use std::env;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::ensure;
use axum::extract::{Path, State};
use axum::routing::post;
use axum::{Json, Router};
use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere_tests::admin_client::with_console;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::databases::Database;
use corriere_tests::process::KillOnDrop;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

const DATABASE: &str = "CORRIERE_TEST_INCIDENTS_DATABASE";
const DIRECTORY: &str = "CORRIERE_TEST_INCIDENTS_DIRECTORY";

struct World(PathBuf);

impl World {
    fn is_broken(&self, system: &str) -> bool {
        self.0.join(format!("{system}.broken")).exists()
    }

    fn record(&self, work: &str, job: &Value) {
        let mut file = File::options()
            .create(true)
            .append(true)
            .open(self.0.join(work))
            .unwrap();
        // One write, so that the lines of two processes do not mix.
        let line = format!("{}\n", job["order"]);
        file.write_all(line.as_bytes()).unwrap();
    }
}

#[jms_listener(
    queue = "payments",
    concurrency = "2-2",
    redelivery(maximum_redeliveries = 0)
)]
async fn take_payment(job: Value, world: Bean<World>) -> anyhow::Result<()> {
    ensure!(
        !world.is_broken("gateway"),
        "gateway returned 503 for order {}",
        job["order"]
    );
    ensure!(job["card"] != "expired", "the card has expired");
    world.record("payments", &job);
    Ok(())
}

#[jms_listener(
    queue = "webhooks",
    concurrency = "2-2",
    redelivery(initial_delay = "3h")
)]
async fn call_webhook(job: Value, world: Bean<World>) -> Result<(), ListenerError> {
    if world.is_broken("partner") {
        return Err(ListenerError::redeliver(
            "the certificate of partner.example has expired",
        ));
    }
    if world.is_broken("network") {
        return Err(ListenerError::retry_after(secs(5), "the network is down"));
    }
    world.record("webhooks", &job);
    Ok(())
}

#[jms_listener(queue = "invoices")]
async fn print_invoice(job: Value, world: Bean<World>) {
    if world.is_broken("printer") {
        std::future::pending::<()>().await;
    }
    world.record("invoices", &job);
}

#[jms_listener(queue = "emails", concurrency = "2-2")]
async fn send_email(job: Value, world: Bean<World>) {
    tokio::time::sleep(Duration::from_millis(500)).await;
    world.record("emails", &job);
}

#[jms_listener(
    queue = "texts",
    concurrency = "1-1",
    rate_limit(messages = 1, per = "1h", shared)
)]
async fn send_text(job: Value, world: Bean<World>) {
    world.record("texts", &job);
}

fn shop(database: &str, directory: PathBuf) -> ApplicationBuilder {
    let config = format!(
        "application.version = '2.4.1'
         connection_factories.default.url = '{database}'
         data_sources.db.url = '{database}'"
    );
    application_builder(&config)
        .listeners([
            take_payment::DEF,
            call_webhook::DEF,
            print_invoice::DEF,
            send_email::DEF,
            send_text::DEF,
        ])
        .bean(World(directory))
}

/// The worker process of the test below. Otherwise it does nothing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let (Ok(database), Ok(directory)) = (env::var(DATABASE), env::var(DIRECTORY)) else {
        return;
    };
    let _app = shop(&database, directory.into()).start().await.unwrap();
    // The input ends with the parent, even if that is killed.
    std::io::read_to_string(std::io::stdin()).unwrap();
}

async fn send(
    State(template): State<JmsTemplate>,
    Path((queue, delay_seconds)): Path<(String, u64)>,
    Json(jobs): Json<Vec<Value>>,
) {
    let delay = Duration::from_secs(delay_seconds);
    template
        .to(queue.as_str())
        .delay(delay)
        .convert_and_send_batch(&jobs)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL, Chromium, Node.js and playwright-core"]
async fn operator_resolves_ten_incidents_through_a_web_process() {
    let (postgres, directory) = (Database::postgres(), tempfile::tempdir().unwrap());
    let database = postgres.create("incidents");
    let web = shop(&database, directory.path().to_owned()).send_only();
    let web = with_console(web).start().await.unwrap();
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args([
            "--exact",
            "incidents::child_main",
            "--ignored",
            "--nocapture",
        ])
        .stdin(Stdio::piped());
    command
        .env(DATABASE, &database)
        .env(DIRECTORY, directory.path());
    let _workers = [
        KillOnDrop(command.spawn().unwrap()),
        KillOnDrop(command.spawn().unwrap()),
    ];

    let router = Router::new()
        .route("/send/{queue}/{delay_seconds}", post(send))
        .with_state(web.template().unwrap());
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = [
        format!("http://{}", socket.local_addr().unwrap()),
        web.console_url().unwrap(),
    ];
    let _server = AbortOnDropHandle::new(tokio::spawn(axum::serve(socket, router).into_future()));

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/node/incidents.js");
    assert!(
        Command::new("node")
            .arg(script)
            .args(urls)
            .arg(directory.path())
            .status()
            .unwrap()
            .success()
    );
    web.stop().await;
}
