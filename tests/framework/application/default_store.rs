//! Tests the store of an application that names none.
//!
//! That store is in the current directory, so each application here is a child process.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use corriere::config::Document;
use corriere::prelude::*;
use corriere_tests::client_helpers::{queue, wait_until};
use corriere_tests::process::KillOnDrop;
use tempfile::TempDir;
use tokio::sync::Semaphore;

/// The variable that tells the child how many orders it may finish.
const BUDGET: &str = "TEST_BUDGET";
/// The line that ends the child's report of a failed startup.
const FAILED: &str = "startup has failed";

/// Sends the lines of the file `input`, and appends each order that it handles to `handled`. Stops
/// gracefully when its standard input closes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(budget) = std::env::var(BUDGET) else {
        return;
    };
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();

    let handle = async |order: String, budget: Bean<Semaphore>, file: Bean<File>, end: Shutdown| {
        // One write, so that a kill cannot leave half a line.
        (&*file).write_all(format!("{order}\n").as_bytes())?;
        // A kill thus finds a handler that has done its work, but has not returned.
        tokio::select! {
            permit = budget.acquire() => permit.unwrap().forget(),
            () = end.requested() => {}
        }
        std::io::Result::Ok(())
    };
    let handled = File::options().create(true).append(true).open("handled");
    let started_at = Instant::now();
    let app = Application::builder()
        .listeners([ListenerDef::new("handle", handle).queue("orders")])
        .bean(Semaphore::new(budget.parse().unwrap()))
        .bean(handled.unwrap())
        .start()
        .await
        .unwrap_or_else(|error| panic!("cannot start: {error}\n{FAILED}"));
    let startup = started_at.elapsed();

    let template = app.template().unwrap();
    for order in fs::read_to_string("input").unwrap_or_default().lines() {
        template.convert_and_send_to("orders", order).await.unwrap();
    }
    _ = fs::remove_file("input");
    let counts = app.broker().unwrap().counts(&queue("orders"));
    let pending = counts.unwrap_or_default().pending;
    eprintln!("ready after {startup:?} with {pending} pending");

    let input = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
    input.await.unwrap();
    app.stop().await;
}

/// The working directory of a program.
struct Project(TempDir);

impl Project {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    /// Runs the program until it has sent its input or has failed, and returns it with its log.
    async fn start(&self, budget: usize) -> (KillOnDrop, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "default_store::child_main"])
            .args(["--ignored", "--nocapture"])
            .current_dir(self.0.path())
            .env_remove("DATABASE_URL")
            .env(BUDGET, budget.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log.reopen().unwrap())
            .spawn();
        let child = KillOnDrop(child.unwrap());

        let text = || fs::read_to_string(log.path()).unwrap();
        wait_until("the program is ready or has failed", || {
            let text = text();
            text.contains(" pending\n") || text.contains(FAILED)
        })
        .await;
        (child, text())
    }

    /// Starts and stops the program, and returns its log.
    async fn run(&self) -> String {
        let (child, log) = self.start(0).await;
        stop(child);
        log
    }

    async fn wait_for_calls(&self, calls: usize) {
        wait_until("the handler has been called often enough", || {
            self.read("handled").lines().count() >= calls
        })
        .await;
    }
}

fn stop(mut child: KillOnDrop) {
    drop(child.0.stdin.take());
    assert!(child.0.wait().unwrap().success());
}

fn size_of(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| size_of(&entry.unwrap().path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

async fn handle_through_a_stop_and_three_kills(orders: &[String]) {
    let project = Project::new();
    project.write("input", &orders.join("\n"));
    let handled = || Vec::from_iter(project.read("handled").lines().map(str::to_owned));
    let share = orders.len() / 5;

    let (child, _) = project.start(share).await;
    project.wait_for_calls(share + 1).await;
    stop(child);
    assert_eq!(handled(), orders[..=share]);

    for run in 0..4 {
        let before = handled();
        let is_last = run == 3;
        let budget = if is_last { orders.len() } else { share };
        let (child, log) = project.start(budget).await;
        assert!(log.contains("recovered"), "{log}");
        if is_last {
            wait_until("all orders are handled", || {
                handled().last() == orders.last()
            })
            .await;
            stop(child);
        } else {
            project.wait_for_calls(before.len() + share + 1).await;
            drop(child);
        }

        // Each run handles a gapless stretch of the orders.
        let stretch = handled().split_off(before.len());
        let position = |order| orders.iter().position(|it| it == order).unwrap();
        let (first, reached) = (position(&stretch[0]), position(before.last().unwrap()));
        assert_eq!(stretch, orders[first..first + stretch.len()]);
        if run == 0 {
            assert_eq!(first, reached + 1, "a graceful stop must repeat nothing");
        } else {
            assert!(first <= reached, "the interrupted order must run again");
        }
    }

    let calls = handled().len();
    let log = project.run().await;
    assert!(log.contains("with 0 pending"), "{log}");
    assert_eq!(handled().len(), calls);
}

#[tokio::test]
async fn program_without_configuration_keeps_its_orders_through_a_stop_and_kills() {
    let orders = Vec::from_iter((0..30).map(|number| format!("order {number}")));
    handle_through_a_stop_and_three_kills(&orders).await;
}

#[tokio::test]
#[ignore = "needs the Northwind orders in `CORRIERE_ORDERS_DIR`"]
async fn program_without_configuration_keeps_the_northwind_orders_through_a_stop_and_kills() {
    let directory = PathBuf::from(std::env::var_os("CORRIERE_ORDERS_DIR").unwrap());
    let mut rows = csv::Reader::from_path(directory.join("orders.csv")).unwrap();
    let fields = rows.deserialize::<Vec<String>>();
    let orders = Vec::from_iter(fields.map(|row| format!("{:?}", row.unwrap())));
    assert_eq!(orders.len(), 830);
    handle_through_a_stop_and_three_kills(&orders).await;
}

#[tokio::test]
async fn default_store_is_small_ignored_by_git_and_the_same_as_the_directory_named_data() {
    let project = Project::new();
    project.write("input", "1\n2\n3\n4\n5\n6");
    let (child, log) = project.start(0).await;
    let store = project.path("data/local");
    assert!(log.contains(store.to_str().unwrap()), "{log}");
    wait_until("the spare segments exist", || {
        size_of(&store.join("journal")) >= 12 << 20
    })
    .await;
    project.wait_for_calls(1).await;
    stop(child);
    assert!(size_of(&store) <= 20 << 20, "{}", size_of(&store));
    // The program's own files in `data` must stay visible.
    assert_eq!(project.read("data/local/.gitignore"), "*\n");
    assert!(!project.path("data/.gitignore").exists());

    // Each run finishes one order.
    for (config, pending) in [
        ("broker.memory_limit = '32MiB'", 5),
        ("broker.persistent = true", 4),
        ("broker.data_directory = 'data'", 3),
        ("", 2),
    ] {
        project.write("config.toml", config);
        let (child, log) = project.start(0).await;
        assert!(log.contains(&format!("with {pending} pending")), "{log}");
        project.wait_for_calls(7 - pending).await;
        stop(child);
    }
}

#[tokio::test]
async fn application_that_moves_to_another_store_is_told_where_its_queues_were() {
    let project = Project::new();
    project.run().await;
    for (config, is_warned) in [
        ("broker.name = 'shop'", true),
        ("broker.data_directory = 'queues'", true),
        ("broker.persistent = false", false),
        ("", false),
    ] {
        project.write("config.toml", config);
        let log = project.run().await;
        assert_eq!(log.contains("does not use the queues"), is_warned, "{log}");
    }
}

#[tokio::test]
async fn locked_or_unwritable_default_store_fails_startup_with_the_alternatives() {
    let (locked, unwritable) = (Project::new(), Project::new());
    let _owner = locked.start(0).await;
    unwritable.write("data", "not a directory");

    for project in [&locked, &unwritable] {
        let (_child, log) = project.start(0).await;
        for part in [
            "cannot start: ",
            "data/local",
            "`broker.data_directory`",
            "`broker.persistent = false`",
            "`TestApp`",
            "`Application::without_config()`",
        ] {
            assert!(log.contains(part), "{part}: {log}");
        }
    }
}

#[tokio::test]
async fn broker_in_memory_creates_no_directory() {
    let project = Project::new();
    project.write("config.toml", "broker.persistent = false");
    project.run().await;
    assert!(!project.path("data").exists());
}

fn check(config: &str) -> Result<(), String> {
    let document = Document::from_text("config.toml", config).unwrap();
    let report = Application::from_document(document).listeners([]).check();
    report.map(drop).map_err(|error| error.to_string())
}

#[test]
fn process_that_only_sends_is_refused_if_nobody_could_receive_from_the_default_store() {
    let sender = |config| check(&format!("application.send_only = true\n{config}"));
    for config in ["", "broker.name = 'shop'"] {
        let error = sender(config).unwrap_err();
        assert!(error.contains("no other process can reach"), "{error}");
    }
    for config in [
        "broker.data_directory = 'data'",
        "broker.persistent = false",
        "broker.listen = ['tcp://127.0.0.1:0']",
        "connection_factories.default.url = 'tcp://127.0.0.1:1'",
    ] {
        assert_eq!(sender(config), Ok(()), "{config}");
    }
    let in_test = Application::without_config().listeners([]).send_only();
    in_test.check().unwrap();
}

/// Two brokers that each used their own default would both become masters.
#[test]
fn standby_needs_a_named_store() {
    let error = check("broker.standby = true").unwrap_err();
    assert!(error.contains("shared with the master"), "{error}");
}
