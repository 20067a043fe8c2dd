//! Follows the guide's tutorial on each broker, with the code and the configuration of that page.

mod process;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use corriere_tests::admin_client::AdminClient;
use corriere_tests::free_port;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use corriere_tests::process::KillOnDrop;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::peer::{Peer, eventually, shared_postgres};

const PAGE: &str = include_str!("../../../docs/guide/tutorial.md");

/// Returns the `config.toml` of a reader who chose the row `broker` of the page's table, with a
/// server at `url`.
fn config(broker: &str, url: Option<&str>) -> String {
    let row = PAGE
        .lines()
        .find(|line| line.starts_with(&format!("| {broker}")))
        .unwrap();
    let mut config = row.rsplit('`').nth(1).unwrap().to_owned();
    if let Some(url) = url {
        let documented = config.split('"').nth(1).unwrap();
        assert_eq!(
            documented.split(':').next(),
            url.split(':').next(),
            "the schemes differ"
        );
        config = config.replace(documented, url);
    }

    for rest in PAGE
        .split("```toml\n")
        .skip(1)
        .filter(|rest| !rest.starts_with("# Cargo.toml"))
    {
        config.push('\n');
        config.push_str(rest.split_once("```").unwrap().0);
    }
    config
}

/// One `cargo run` of the tutorial.
struct Run {
    process: KillOnDrop,
    directory: PathBuf,
    address: String,
}

impl Run {
    fn start(directory: &Path, prints_letters: &str) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let log = File::create(directory.join("log")).unwrap();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args([
                "--exact",
                "tutorial::process::child_main",
                "--ignored",
                "--nocapture",
            ])
            .current_dir(directory);
        command
            .env(process::PRINTS_LETTERS, prints_letters)
            .env("CORRIERE__MANAGEMENT__LISTEN", &address)
            .env_remove("RUST_LOG");
        let process = command
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Self {
            process: KillOnDrop(process),
            directory: directory.to_owned(),
            address,
        }
    }

    /// Does what the page's shell function `order` does, as soon as the service has started.
    async fn order(&self, id: u64, address: &str) {
        self.wait_for_log("the console is at", 1).await;
        let client = AdminClient::at(format!("http://{}/console", self.address));
        let request =
            json!({ "destination": "orders", "payload": { "id": id, "address": address } })
                .to_string();
        eventually("the service to accept the order", || {
            let headers = [
                ("authorization", "Bearer only-for-this-tutorial"),
                ("content-type", "application/json"),
            ];
            let response = client.exchange("POST send", &headers, &request);
            if response.status() == 200 {
                Ok(())
            } else {
                Err(response.into_body())
            }
        })
        .await;
    }

    fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap()
    }

    async fn wait_for_log(&self, text: &str, times: usize) {
        eventually(text, || {
            let log = self.log();
            if log.matches(text).count() >= times {
                Ok(())
            } else {
                Err(log)
            }
        })
        .await;
    }

    async fn wait_for_email(&self, order: u64) {
        let path = self.directory.join(format!("mail/{order}.txt"));
        let expected = format!("To: ada@example.com\n\nOrder {order} is confirmed.\n");
        eventually(&format!("the e-mail of order {order}"), || {
            if fs::read_to_string(&path).is_ok_and(|text| text == expected) {
                Ok(())
            } else {
                Err(self.log())
            }
        })
        .await;
    }

    async fn stop(mut self) {
        kill(
            Pid::from_raw(self.process.0.id().try_into().unwrap()),
            Signal::SIGTERM,
        )
        .unwrap();
        eventually("the service to stop", || {
            match self.process.0.try_wait().unwrap() {
                Some(_) => Ok(()),
                None => Err(self.log()),
            }
        })
        .await;
        // There is no code if the signal arrived before `run_until_shutdown`.
        let code = self.process.0.wait().unwrap().code();
        assert!(matches!(code, None | Some(0)), "{}", self.log());
    }
}

async fn follow_the_tutorial(broker: &str, url: Option<&str>) {
    const EMAIL_FAILED: &str = r#"listener failed listener="on_email""#;
    let directory = tempfile::tempdir().unwrap();
    let (shop, mail) = (directory.path(), directory.path().join("mail"));
    fs::write(shop.join("config.toml"), config(broker, url)).unwrap();

    // Step 1: a valid and an invalid order.
    fs::create_dir(&mail).unwrap();
    let run = Run::start(shop, "");
    run.order(1, "ada@example.com").await;
    run.wait_for_email(1).await;
    run.order(2, "nobody").await;
    run.wait_for_log("invalid e-mail address", 1).await;
    run.stop().await;
    assert!(!mail.join("2.txt").exists());

    // Step 2: an outage of the mail server.
    fs::remove_dir_all(&mail).unwrap();
    let run = Run::start(shop, "");
    run.order(3, "ada@example.com").await;
    run.wait_for_log(EMAIL_FAILED, 2).await;
    fs::create_dir(&mail).unwrap();
    run.wait_for_email(3).await;

    // Step 3: `kill -9` while an e-mail waits.
    fs::remove_dir_all(&mail).unwrap();
    let failures = run.log().matches(EMAIL_FAILED).count();
    run.order(4, "ada@example.com").await;
    run.wait_for_log(EMAIL_FAILED, failures + 1).await;
    drop(run);
    fs::create_dir(&mail).unwrap();
    let run = Run::start(shop, "yes");
    run.wait_for_email(4).await;
    // The log adds the id to a handler's own line.
    run.wait_for_log("order 2 is a dead letter message_id=", 1)
        .await;
    run.stop().await;
}

#[tokio::test]
async fn tutorial_works_on_the_embedded_broker() {
    follow_the_tutorial("No server", None).await;
}

#[tokio::test]
#[ignore = "needs Chromium; run `cargo xtask interop`"]
async fn operator_deletes_the_bad_email_in_the_console() {
    let directory = tempfile::tempdir().unwrap();
    let shop = directory.path();
    fs::write(shop.join("config.toml"), config("No server", None)).unwrap();
    // The first e-mail can never be written.
    fs::create_dir_all(shop.join("mail/1.txt")).unwrap();
    let run = Run::start(shop, "");
    for order in 1..=4 {
        run.order(order, "ada@example.com").await;
    }
    // From now on the attempts are rare, so the browser is unlikely to meet a running one.
    run.wait_for_log("listener failed", 4).await;
    assert!(!shop.join("mail/2.txt").exists());

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/node/tutorial.js");
    let status = Command::new("node").args([script, &run.address]).status();
    assert!(status.unwrap().success());
    for order in 2..=4 {
        run.wait_for_email(order).await;
    }

    // If `kill -9` undid the deletion, the first e-mail would hold up this one.
    drop(run);
    let run = Run::start(shop, "");
    run.order(5, "ada@example.com").await;
    run.wait_for_email(5).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn tutorial_works_on_postgres() {
    follow_the_tutorial("PostgreSQL", Some(&shared_postgres().create("tutorial"))).await;
}

#[tokio::test]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn tutorial_works_on_nats() {
    let nats = Nats::start(1, "");
    follow_the_tutorial("NATS", Some(&nats.url())).await;
}

#[tokio::test]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn tutorial_works_on_kafka() {
    follow_the_tutorial(
        "Kafka",
        Some(&Kafka::shared().url_for("shop.{destination}")),
    )
    .await;
}

#[tokio::test]
#[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
async fn tutorial_works_on_rabbitmq() {
    follow_the_tutorial("RabbitMQ", Some(Peer::rabbitmq().url())).await;
}

#[tokio::test]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn tutorial_works_on_activemq() {
    follow_the_tutorial("ActiveMQ", Some(Peer::activemq().url())).await;
}
