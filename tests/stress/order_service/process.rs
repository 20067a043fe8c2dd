//! Runs the service or its broker in a child process, which is this test binary.

use std::env;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use corriere::Application;
use corriere::config::Document;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::process::KillOnDrop;
use tokio::sync::oneshot;

use super::jobs::JOBS;
use super::service::LISTENERS;

const CONFIG_VARIABLE: &str = "ORDER_SERVICE_CONFIG";
const READY: &str = "the process is ready";

/// Dropping the process kills it with SIGKILL.
pub(super) struct Process(KillOnDrop);

impl Process {
    /// Starts the service, only its jobs if `config` mentions them, or only a broker if it has no
    /// data source.
    pub(super) async fn start(config: &str) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([
            "--exact",
            "order_service::process::child_main",
            "--ignored",
            "--nocapture",
        ]);
        command
            .env(CONFIG_VARIABLE, config)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = KillOnDrop(command.spawn().unwrap());
        let mut lines = BufReader::new(child.0.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok);
        let (sender, is_ready) = oneshot::channel();
        std::thread::spawn(move || {
            _ = sender.send(lines.any(|line| line.ends_with(READY)));
            lines.for_each(drop);
        });
        assert!(
            or_timeout(is_ready).await.unwrap(),
            "the process did not start"
        );
        Self(child)
    }

    pub(super) fn kill(mut self) {
        assert_eq!(
            self.0.0.try_wait().unwrap(),
            None,
            "the process has exited by itself"
        );
    }

    pub(super) async fn stop(mut self) {
        let child = &mut self.0.0;
        drop(child.stdin.take());
        or_timeout(async {
            while child.try_wait().unwrap().is_none() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        assert!(child.wait().unwrap().success());
    }
}

/// Stops gracefully when standard input closes, so that it cannot outlive the test.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(config) = env::var(CONFIG_VARIABLE) else {
        return;
    };
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_max_level(tracing::Level::WARN)
        .init();
    let listeners = if config.contains("listeners.exclusive_job") {
        JOBS.to_vec()
    } else if config.contains("data_sources") {
        LISTENERS.to_vec()
    } else {
        Vec::new()
    };
    let builder =
        Application::from_document(Document::from_text("order service", &config).unwrap());
    let app = builder.listeners(listeners).start().await.unwrap();
    println!("{READY}");
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new()))
        .await
        .unwrap()
        .unwrap();
    app.stop().await;
}
