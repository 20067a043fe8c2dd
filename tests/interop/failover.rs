//! Tests how Java clients that use the failover transport handle a graceful broker restart.

use std::collections::BTreeMap;

use corriere::core::{Message, MessageId};
use corriere_tests::client_helpers::eventually;
use corriere_tests::free_port;

use crate::java::run;
use crate::test_broker::TestBroker;

const COUNT: u64 = 300;

const QUEUE: &str = "orders";

/// A broker fixture that keeps its port and data directory across restarts.
struct RestartableBroker {
    directory: tempfile::TempDir,
    name: &'static str,
    port: u16,
}

impl RestartableBroker {
    fn new(name: &'static str) -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            name,
            port: free_port(),
        }
    }

    async fn start(&self) -> TestBroker {
        let data = format!(
            "data_directory = {:?}",
            self.directory.path().to_str().unwrap()
        );
        TestBroker::start_on(self.name, self.port, &data).await
    }

    /// Returns a failover URL with short reconnect delays.
    fn url(&self) -> String {
        format!(
            "failover:(tcp://127.0.0.1:{})?initialReconnectDelay=20&maxReconnectDelay=100",
            self.port
        )
    }

    /// Restarts the broker `times` times, letting the client make progress before each restart.
    /// `count` reads the broker counter that measures this progress.
    async fn restart(
        &self,
        mut broker: TestBroker,
        times: u32,
        count: fn(&TestBroker) -> u64,
    ) -> TestBroker {
        for _ in 0..times {
            let target = count(&broker) + COUNT / u64::from(times + 2);
            eventually("the client to make progress", || {
                if count(&broker) >= target {
                    Ok(())
                } else {
                    Err(format!("{:?}", broker.stats(QUEUE)))
                }
            })
            .await;
            broker.stop_now().await;
            broker = self.start().await;
        }
        broker
    }
}

/// Returns the lines of `output` that start with `prefix`, with the prefix removed.
fn lines_with<'a>(output: &'a str, prefix: &str) -> Vec<&'a str> {
    output
        .lines()
        .filter_map(|line| line.strip_prefix(prefix)?.strip_prefix(' '))
        .collect()
}

/// Drains the queue and groups the message ids by body.
async fn drain_queue(broker: &TestBroker) -> BTreeMap<String, Vec<Option<MessageId>>> {
    let mut texts = BTreeMap::<_, Vec<_>>::new();
    for _ in 0..broker.stats(QUEUE).pending {
        let message = broker.receive(QUEUE).await;
        let text = message.as_text().unwrap().unwrap_or_default().to_owned();
        texts
            .entry(text)
            .or_default()
            .push(message.headers().message_id.clone());
    }
    texts
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn sends_survive_broker_restarts() {
    let restartable = RestartableBroker::new("failover-sender");
    let broker = restartable.start().await;
    let url = restartable.url();
    let count = COUNT.to_string();
    let arguments = [url.as_str(), QUEUE, &count];
    let (result, broker) = tokio::join!(
        run("FailoverSender", &arguments),
        restartable.restart(broker, 3, |broker| broker.stats(QUEUE).pending)
    );
    let output = result.expect_success();
    assert_eq!(lines_with(&output, "sent").len() as u64, COUNT, "{output}");
    assert_eq!(
        (
            lines_with(&output, "failed"),
            lines_with(&output, "exception")
        ),
        (vec![], vec![])
    );

    let texts = drain_queue(&broker).await;
    let missing: Vec<u64> = (0..COUNT)
        .filter(|number| !texts.contains_key(&number.to_string()))
        .collect();
    assert!(missing.is_empty(), "{missing:?} never arrived");

    // Each restart may leave one send in doubt, which is resent with the same id.
    let duplicates: Vec<_> = texts.iter().filter(|(_, ids)| ids.len() > 1).collect();
    let is_resend =
        |ids: &[Option<MessageId>]| ids.len() == 2 && ids[0].is_some() && ids[0] == ids[1];
    assert!(
        duplicates.len() <= 3 && duplicates.iter().all(|(_, ids)| is_resend(ids)),
        "{duplicates:?}"
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn transacted_consumer_commits_each_message_once_across_broker_restarts() {
    let restartable = RestartableBroker::new("failover-receiver");
    let broker = restartable.start().await;
    for number in 0..COUNT {
        broker
            .template()
            .to(QUEUE)
            .send(&Message::from_text(number.to_string()))
            .await
            .unwrap();
    }

    let url = restartable.url();
    let count = COUNT.to_string();
    let arguments = [url.as_str(), QUEUE, &count];
    let (result, broker) = tokio::join!(
        run("FailoverReceiver", &arguments),
        restartable.restart(broker, 3, |broker| broker.stats(QUEUE).acknowledged)
    );
    let output = result.expect_success();
    assert_eq!(
        (
            lines_with(&output, "failed"),
            lines_with(&output, "exception")
        ),
        (vec![], vec![]),
        "{output}"
    );

    let mut committed = lines_with(&output, "committed");
    let all = committed.len();
    committed.sort_unstable();
    committed.dedup();
    assert_eq!(committed.len(), all, "some were committed twice:\n{output}");

    // An in-doubt commit is reported as a rollback but may have succeeded.
    let in_doubt = lines_with(&output, "rolled back");
    for number in (0..COUNT).map(|number| number.to_string()) {
        let was_received = committed.binary_search(&number.as_str()).is_ok()
            || in_doubt.contains(&number.as_str());
        assert!(was_received, "{number} was never received:\n{output}");
    }
    assert_eq!(broker.stats(QUEUE).pending, 0, "{output}");
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn transaction_is_atomic_if_the_connection_fails_just_before_the_commit() {
    let broker = TestBroker::start("cut-before-commit", "").await;
    let output = run("CutConnection", &[broker.url(), "before-commit"])
        .await
        .expect_success();
    assert!(
        output.starts_with("rolled back") && output.ends_with("committed\n"),
        "{output}"
    );
    assert_eq!(
        (broker.stats("in").acknowledged, broker.stats("out").pending),
        (1, 1),
        "{output}"
    );
    broker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn listener_resumes_after_two_failovers_during_one_message() {
    let broker = TestBroker::start("cut-twice", "").await;
    let output = run("CutConnection", &[broker.url(), "twice-in-listener"])
        .await
        .expect_success();
    assert_eq!(lines_with(&output, "received"), ["after"]);
    broker.stop().await;
}
