//! Tests the retries that wait in a data source, because their broker cannot delay them.

mod crashing_job;
mod starvation;

use std::collections::BTreeSet;
use std::future::ready;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere::service::State;
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::stored_retries::{
    POLL_INTERVAL, RetryState, RetryStore, StoredRetry, Wait,
};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{Clock, Timestamp, identity};
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, queue, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;
use corriere_tests::process::KillOnDrop;

use crate::peer::{Peer, shared_postgres, with_timeout};

const CHILD_CONFIG: &str = "CORRIERE_TEST_WAITS_CONFIG";
const HOUR: Duration = Duration::from_hours(1);

/// A service whose listener `hooks` is `patient`, and has a queue of its own.
struct Service {
    config: String,
    queue: String,
}

struct Running {
    app: Application,
    table: Arc<dyn RetryStore>,
    owner: String,
}

impl Service {
    fn new(broker: &str, create_database: &dyn Fn(&str) -> String) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let queue = format!("waits_{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let database = create_database(&queue);
        let request = if database.starts_with("sqlite:") {
            "store_retries = true"
        } else {
            ""
        };
        let config = format!(
            "connection_factories.default.url = '{broker}'\nlistener_containers.default.redelivery = 'patient'\n\
             listeners.hooks.queue = '{queue}'\nlisteners.hooks.dead_letter_queue = 'DLQ.{queue}'\n\
             [data_sources.db]\nurl = '{database}'\n{request}"
        );
        Self {
            config: config.replace("GROUP", &queue),
            queue,
        }
    }

    async fn start(&self, listener: ListenerDef) -> Running {
        self.start_with(listener, Clock::system()).await
    }

    async fn start_with(&self, listener: ListenerDef, clock: Clock) -> Running {
        let app = or_timeout(Box::pin(
            application_builder(&self.config)
                .clock(clock)
                .listeners([listener])
                .start(),
        ))
        .await
        .unwrap();
        let (table, owner) = app
            .listener_registry()
            .get("hooks")
            .unwrap()
            .stored_retries()
            .unwrap();
        Running { app, table, owner }
    }

    async fn send(&self, running: &Running, numbers: impl IntoIterator<Item = u64>) {
        let template = running.app.template().unwrap();
        for numbers in Vec::from_iter(numbers).chunks(1_000) {
            or_timeout(template.to(&*self.queue).convert_and_send_batch(numbers))
                .await
                .unwrap();
        }
    }
}

impl Running {
    /// Waits until the first rows meet `condition`, and returns them.
    async fn rows_when(&self, condition: impl Fn(&[StoredRetry]) -> bool) -> Vec<StoredRetry> {
        or_timeout(async {
            loop {
                let rows = self.table.list(&self.owner, 0, None, 100).await.unwrap();
                if condition(&rows) {
                    return rows;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await
    }

    /// Waits for `count` rows, as long as their number grows.
    async fn wait_for_count(&self, count: u64) {
        for step in (0..count).step_by(500).chain([count]) {
            or_timeout(async {
                while self.table.count(&self.owner).await.unwrap() < step {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            })
            .await;
        }
    }

    async fn add_due(&self, service: &Service, mut message: Message) {
        message.headers_mut().destination = Some(queue(&service.queue));
        let wait = Wait {
            delay: Duration::ZERO,
            failures: 1,
            error: "down".to_owned(),
            state: RetryState::Retrying,
            keeps_crashes: false,
        };
        self.table
            .add(&self.owner, &[(&message, wait)])
            .await
            .unwrap();
    }

    /// Waits until `select` finds a row in the data source.
    async fn wait_for_row(&self, select: &'static str) {
        let pool: sqlx::AnyPool = self.app.bean("db").unwrap();
        with_timeout(select, async {
            while sqlx::query(select)
                .fetch_optional(&pool)
                .await
                .unwrap()
                .is_none()
            {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
    }

    async fn end_delays(&self, rows: &[StoredRetry]) {
        for row in rows {
            assert!(self.table.run_now(&self.owner, &[row.id]).await.unwrap() > 0);
        }
    }

    async fn wait_for_dead_letter(&self, cause: &str) {
        or_timeout(async {
            let letters = self.app.service();
            loop {
                let summary = letters.dead("hooks").causes().await.unwrap();
                if summary.messages > 0 {
                    assert!(
                        summary.messages == 1
                            && summary.groups.iter().all(|it| it.cause.contains(cause)),
                        "{summary:?}"
                    );
                    return;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        })
        .await;
    }
}

async fn message_keeps_its_schedule_attempts_and_identity_across_a_restart(service: Service) {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&calls);
    let listener = ListenerDef::new("hooks", move |delivery: Delivery| {
        let (count, offset) = (
            delivery.delivery_count(),
            delivery.native_record().and_then(NativeRecord::offset),
        );
        log.lock().unwrap().push((
            count,
            (
                identity::of(&delivery),
                delivery.headers().jms_message_id(),
                offset,
            ),
        ));
        ready(Err::<(), _>(ListenerError::retry_after(
            if count == 1 { Duration::ZERO } else { HOUR },
            "down",
        )))
    });
    let listener = listener.set("redelivery.maximum_redeliveries", "3");
    let running = service.start(listener.clone()).await;
    service.send(&running, [1]).await;
    let stored = running.rows_when(|rows| rows.len() == 1).await;
    or_timeout(running.app.stop()).await;

    let running = service.start(listener).await;
    running
        .rows_when(|rows| rows[0].due_at == stored[0].due_at)
        .await;
    for failures in 2..=3 {
        running
            .end_delays(&running.rows_when(|rows| rows[0].failures == failures).await)
            .await;
    }
    running.rows_when(<[_]>::is_empty).await;
    running.wait_for_dead_letter("down").await;
    or_timeout(running.app.stop()).await;
    let calls = calls.lock().unwrap();
    assert_eq!(
        *calls,
        Vec::from_iter((1..=4).map(|count| (count, calls[0].1.clone())))
    );
}

async fn postponed_batch_returns_as_one_and_is_halved_if_it_fails(
    service: Service,
    ack: &'static str,
) {
    let batches = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&batches);
    let listener = ListenerDef::new("hooks", move |batch: Batch<u64>| {
        let mut batches = log.lock().unwrap();
        batches.push(batch.to_vec());
        ready(match batches.len() {
            1 => Err(ListenerError::postpone(HOUR, "429")),
            _ if batch.contains(&4) => Err(ListenerError::dead_letter("invalid")),
            _ => Ok(()),
        })
    });
    let listener = listener
        .set("ack", ack)
        .set("batch.size", "4")
        .set("batch.linger", "1h");
    let running = service.start(listener).await;
    service.send(&running, 1..=4).await;
    let rows = running.rows_when(|rows| rows.len() == 4).await;
    let registry = running.app.listener_registry();
    or_timeout(registry.stop("hooks")).await.unwrap();
    running.end_delays(&rows).await;
    or_timeout(registry.start("hooks")).await.unwrap();
    running.rows_when(<[_]>::is_empty).await;
    running.wait_for_dead_letter("invalid").await;
    or_timeout(running.app.stop()).await;
    assert_eq!(
        *batches.lock().unwrap(),
        [
            &[1, 2, 3, 4][..],
            &[1, 2, 3, 4],
            &[1, 2],
            &[3, 4],
            &[3],
            &[4]
        ],
        "{ack}"
    );
}

async fn operator_finds_and_changes_stored_messages(service: Service) {
    let listener = ListenerDef::new("hooks", async |_: u64| {
        Err::<(), _>(ListenerError::retry_after(HOUR, "down"))
    });
    let running = service.start(listener).await;
    service.send(&running, [1, 4711, 3]).await;
    running.rows_when(|rows| rows.len() == 3).await;
    let messages = running.app.service();
    let retries = messages
        .listener("hooks")
        .unwrap()
        .messages(State::Retrying);
    or_timeout(async {
        while messages.queues().await.unwrap()[0]
            .count(State::Retrying)
            .unwrap()
            .messages
            != 3
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;

    let page = retries.clone().search("4711").list().await.unwrap();
    let [found] = page.messages.as_slice() else {
        panic!("{page:?}")
    };
    assert!(
        found.attempts == Some(1) && found.last_error.as_ref().unwrap().contains("down"),
        "{found:?}"
    );
    retries.clone().ids([&found.id]).run_now().await.unwrap();
    running
        .rows_when(|rows| rows.iter().any(|row| row.failures == 2))
        .await;
    retries.clone().ids([&found.id]).delete().await.unwrap();
    assert_eq!(retries.cause("down").delete().await.unwrap().succeeded, 2);

    // These have lost their listener, and are enough for the instances to share their count.
    let wait = Wait {
        delay: HOUR,
        failures: 1,
        error: "down".to_owned(),
        state: RetryState::Retrying,
        keeps_crashes: false,
    };
    running
        .table
        .add("queue://former", &vec![(&found.message, wait); 1_000])
        .await
        .unwrap();
    let former = or_timeout(async {
        loop {
            if let Some(former) = messages.queues().await.unwrap().into_iter().nth(1) {
                return former;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    // The first count is written for the others, and the second is read back.
    for _ in 0..2 {
        tokio::time::sleep(POLL_INTERVAL).await;
        assert_eq!(
            messages.queues().await.unwrap()[1]
                .count(State::Retrying)
                .unwrap()
                .messages,
            1_000
        );
    }
    assert_eq!(
        messages
            .queue(&former.name)
            .messages(State::Retrying)
            .delete()
            .await
            .unwrap()
            .succeeded,
        1_000
    );
    or_timeout(running.app.stop()).await;
}

async fn stored_message_expires(service: Service) {
    let listener = ListenerDef::new("hooks", async |_: u64| {
        Err::<(), _>(ListenerError::postpone(HOUR, "later"))
    });
    let running = service.start(listener).await;
    let mut message = Message::from_text("1");
    message.headers_mut().expiration = Some(Timestamp(1));
    running.add_due(&service, message).await;
    running.wait_for_dead_letter("expired").await;
    or_timeout(running.app.stop()).await;
}

async fn short_postponements_add_up_to_a_stored_retry(service: Service) {
    let postpone =
        async |_: u64| Err::<(), _>(ListenerError::postpone(Duration::from_secs(5), "not ready"));
    let running = service.start(ListenerDef::new("hooks", postpone)).await;
    service.send(&running, [1]).await;
    running.rows_when(|rows| rows.len() == 1).await;
    or_timeout(running.app.stop()).await;
}

/// Fails every message for an hour, except 0.
fn failing_listener() -> ListenerDef {
    let listener = ListenerDef::new("hooks", async |number: u64| {
        if number == 0 {
            Ok(())
        } else {
            Err(ListenerError::retry_after(HOUR, "down"))
        }
    });
    listener.set("concurrency", "8-8")
}

/// The process that [`failures_stop_no_healthy_message_and_survive_a_kill`] kills.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(config) = std::env::var(CHILD_CONFIG) else {
        return;
    };
    let _app = application_builder(&config)
        .listeners([failing_listener()])
        .start()
        .await
        .unwrap();
    tokio::time::sleep(HOUR).await;
}

async fn failures_stop_no_healthy_message_and_survive_a_kill(service: Service, count: u64) {
    let running = service
        .start(failing_listener().set("auto_start", "false"))
        .await;
    service.send(&running, 1..=count).await;
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "stored_retries::child_main", "--ignored"])
        .env(CHILD_CONFIG, &service.config);
    let child = KillOnDrop(command.spawn().unwrap());
    running.wait_for_count(count / 5).await;
    let early = memory_kib(&child);
    running.wait_for_count(count * 4 / 5).await;
    let late = memory_kib(&child);
    println!("the service has grown from {early} to {late} KiB");
    // A short run ends before the process is warm.
    assert!(count < 10_000 || late < early + 16 * 1024);
    let before = running.rows_when(|rows| rows.len() >= 20).await;
    drop(child);

    // This stands for a process that has died in the first message's retry.
    running.end_delays(&before[..1]).await;
    assert_eq!(
        running
            .table
            .claim(&running.owner, "crashed", 10, false)
            .await
            .unwrap()
            .len(),
        1
    );

    service.send(&running, [0; 10]).await;
    or_timeout(running.app.listener_registry().start("hooks"))
        .await
        .unwrap();
    let container = running.app.listener_registry().get("hooks").unwrap();
    while container.status().handled < 10 {
        let failed = container.status().failed;
        wait_until("the listener advances", || {
            container.status().handled >= 10 || container.status().failed > failed + 100
        })
        .await;
    }
    let after = running
        .rows_when(|rows| {
            rows.iter()
                .any(|row| row.id == before[0].id && row.failures == before[0].failures + 1)
        })
        .await;
    for row in &before[1..20] {
        assert!(
            after
                .iter()
                .any(|it| (it.id, it.due_at) == (row.id, row.due_at)),
            "{row:?}"
        );
    }
    or_timeout(async {
        while (stored_numbers(&running).await.len() as u64) < count {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    })
    .await;
    or_timeout(running.app.stop()).await;
}

fn memory_kib(process: &KillOnDrop) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.0.id())).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .unwrap();
    line.trim_end_matches("kB").trim().parse().unwrap()
}

async fn stored_numbers(running: &Running) -> BTreeSet<String> {
    let (mut numbers, mut after) = (BTreeSet::new(), 0);
    loop {
        let rows = running
            .table
            .list(&running.owner, after, None, 1_000)
            .await
            .unwrap();
        let Some(last) = rows.last() else {
            return numbers;
        };
        after = last.id;
        numbers.extend(
            rows.iter()
                .map(|row| row.message.as_text().unwrap().unwrap().to_owned()),
        );
    }
}

async fn retries_that_are_always_due_take_turns_with_new_messages(service: Service) {
    let listener = ListenerDef::new("hooks", async |number: u64| {
        if number == 0 {
            Ok(())
        } else {
            Err(ListenerError::retry_after(Duration::ZERO, "down"))
        }
    });

    // Another retry is on offer whenever the limit allows a call.
    let listener = listener.set("redelivery.maximum_redeliveries", "1000000");
    let config = format!(
        "listeners.hooks.rate_limit = {{ messages = 10 }}\n{}",
        service.config
    );
    let service = Service { config, ..service };
    let running = service.start(listener).await;
    running.add_due(&service, Message::from_text("1")).await;
    let container = running.app.listener_registry().get("hooks").unwrap();
    wait_until("the retries have begun", || container.status().failed > 5).await;
    service.send(&running, [0; 5]).await;
    wait_until("the healthy messages have passed", || {
        container.status().handled == 5
    })
    .await;
    or_timeout(running.app.stop()).await;
}

async fn handler_is_told_when_its_stored_retry_has_lost_its_lease(service: Service) {
    let (log, mut events) = tokio::sync::mpsc::unbounded_channel();
    let listener = ListenerDef::new("hooks", move |shutdown: Shutdown| {
        let log = log.clone();
        async move {
            _ = log.send("started");
            shutdown.requested().await;
            _ = log.send("told");
        }
    });
    let running = service.start(listener).await;
    running.add_due(&service, Message::from_text("1")).await;
    assert_eq!(or_timeout(events.recv()).await, Some("started"));

    // Another instance does this when it has missed the renewals for long enough.
    let is_postgres = service.config.contains("url = 'postgres");
    let schema = if is_postgres { "corriere_queues." } else { "" };
    let delete = sqlx::AssertSqlSafe(format!(
        "DELETE FROM {schema}corriere_service WHERE kind = 'lease'"
    ));
    sqlx::query(delete)
        .execute(&running.app.bean::<sqlx::AnyPool>("db").unwrap())
        .await
        .unwrap();
    assert_eq!(or_timeout(events.recv()).await, Some("told"));
    or_timeout(running.app.stop()).await;
}

/// Describes the output of a message that heals after a long delay, and the dead letter of one that
/// does not.
async fn results_of_a_retry(service: Service, has_data_source: bool) -> Vec<String> {
    let listener = ListenerDef::new("hooks", async |delivery: Delivery| {
        if delivery.headers().redelivered() && delivery.text() == Some("heals") {
            return Ok(describe(&delivery));
        }
        Err(ListenerError::retry_after(Duration::from_secs(9), "down"))
    });
    let outputs = format!("{}_outputs", service.queue);
    let listener = listener
        .set("send_to", outputs.clone().leak() as &str)
        .set("redelivery.maximum_redeliveries", "1");
    let config = if has_data_source {
        &service.config
    } else {
        service.config.split("[data_sources").next().unwrap()
    };
    let app = or_timeout(Box::pin(
        application_builder(config).listeners([listener]).start(),
    ))
    .await
    .unwrap();
    let container = app.listener_registry().get("hooks").unwrap();
    or_timeout(container.ready()).await;
    let template = app
        .template()
        .unwrap()
        .with_receive_timeout(Duration::from_secs(60));
    for text in ["heals", "fails"] {
        send_unusual_message(&template, &service.queue, text).await;
    }

    if let Some((table, owner)) = container.stored_retries() {
        or_timeout(async {
            while table.count(&owner).await.unwrap() < 2 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        })
        .await;
    }

    let mut results = Vec::new();
    for name in [outputs, format!("DLQ.{}", service.queue)] {
        let message = template.from(&*name).receive().await.unwrap().unwrap();
        results.extend(
            describe(&message)
                .replace(&service.queue, "QUEUE")
                .replace("\\n", "\n")
                .lines()
                .map(str::to_owned),
        );
    }
    or_timeout(app.stop()).await;
    results
}

/// Sends `text` with what a dead letter could lose. On RabbitMQ, a native client does that.
async fn send_unusual_message(template: &JmsTemplate, queue: &str, text: &str) {
    use lapin::types::{AMQPValue, FieldTable};

    if !template.connection_factory().url().starts_with("amqp") {
        let mut message = Message::from_text(text);
        message.set_property("count", 7).unwrap();
        message.set_property("region", "é").unwrap();
        message.headers_mut().message_type = Some("Hook".into());
        let send = template
            .to(queue)
            .correlation_id("order 7")
            .reply_to(format!("{queue}_outputs"));
        return drop(
            send.priority(6)
                .time_to_live(HOUR)
                .send(&message)
                .await
                .unwrap(),
        );
    }
    let mut nested = FieldTable::default();
    nested.insert("id".into(), AMQPValue::ShortInt(7));
    let mut headers = FieldTable::default();
    headers.insert("tenant".into(), AMQPValue::FieldTable(nested));
    let properties = lapin::BasicProperties::default()
        .with_content_type("text/plain".into())
        .with_message_id("native".into())
        .with_app_id("billing".into())
        .with_headers(headers);
    let url = Peer::rabbitmq().url().to_owned();
    let connection = lapin::Connection::connect(&url, lapin::ConnectionProperties::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    let options = lapin::options::BasicPublishOptions::default();
    channel
        .basic_publish(
            "".into(),
            queue.into(),
            options,
            text.as_bytes(),
            properties,
        )
        .await
        .unwrap();
    connection.close(200, "OK".into()).await.unwrap();
}

/// Returns all parts of `message`, with its times and generated ids masked.
fn describe(message: &Message) -> String {
    let headers = message.headers();
    let mut lines = vec![
        format!(
            "{:?} {:?} {:?}",
            message.body(),
            headers.correlation_id,
            headers.message_type
        ),
        format!(
            "{:?} {:?} {:?}",
            headers.priority, headers.delivery_mode, headers.reply_to
        ),
        format!(
            "{:?} {:?} {:?}",
            headers.destination,
            headers.expiration,
            headers.jms_message_id()
        ),
    ];
    lines.extend(BTreeSet::from_iter(
        message
            .properties()
            .iter()
            .map(|property| format!("{property:?}")),
    ));
    let raw = message
        .native_record()
        .into_iter()
        .flat_map(NativeRecord::headers);
    lines.extend(BTreeSet::from_iter(raw.map(|(name, value)| {
        format!("{name}: {:?}", value.map(String::from_utf8_lossy))
    })));
    if let Some(encoded) = corriere_core::message::amqp_properties(message) {
        lines.push(format!(
            "{:?}",
            lapin::protocol::basic::parse_properties(&encoded[..])
                .unwrap()
                .1
        ));
    }

    // RabbitMQ adds this header if the test polls a message that is already waiting, but not if it
    // pushes one.
    let text = lines
        .join("\n")
        .replace(r#"ShortString("x-delivery-count"): LongLongInt(0), "#, "");
    let words = text.split_inclusive(|it: char| !it.is_ascii_alphanumeric() && !"-:".contains(it));
    let is_generated =
        |word: &str| word.len() > 10 && word.contains(|it: char| it.is_ascii_digit());
    words
        .map(|word| if is_generated(word) { "# " } else { word })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn retries_that_would_lose_a_guarantee_on_activemq_are_not_stored() {
    let directory = tempfile::tempdir().unwrap();
    let in_sqlite = |name: &str| format!("sqlite:{}/{name}.db", directory.path().display());
    let service = Service::new(Peer::activemq().url(), &in_sqlite);
    let listener = ListenerDef::new("hooks", async || {
        Err::<(), _>(ListenerError::retry_after(HOUR, "down"))
    });
    let without_queue = |service: &Service| {
        let lines = service
            .config
            .lines()
            .filter(|line| !line.contains("dead_letter_queue"));
        Box::pin(
            application_builder(&Vec::from_iter(lines).join("\n"))
                .listeners([listener.clone()])
                .start(),
        )
    };
    let error = without_queue(&service).await.unwrap_err().to_string();
    assert!(
        error.contains("`dead_letter_queue`") && error.contains("`store_retries = false`"),
        "{error}"
    );
    // Corriere's server has the same kind of URL, and keeps the retries itself.
    let server = Peer::corriere().await;
    without_queue(&Service::new(server.url(), &in_sqlite))
        .await
        .unwrap()
        .stop()
        .await;

    let running = service
        .start(listener.clone().set("ack", "transacted"))
        .await;
    service.send(&running, [1]).await;
    let container = running.app.listener_registry().get("hooks").unwrap();
    wait_until("the message has failed", || container.status().failed == 1).await;
    or_timeout(running.app.stop()).await;
    let successor = service.start(listener.set("auto_start", "false")).await;
    assert_eq!(successor.table.count(&successor.owner).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn stored_retries_run_after_a_change_of_the_configuration_or_health_says_why_not() {
    let nats = Nats::start(1, "");
    let directory = tempfile::tempdir().unwrap();
    let mut service = Service::new(&nats.url(), &|name| {
        format!("sqlite:{}/{name}.db", directory.path().display())
    });
    leave_a_retry_of_another_service(&service).await;

    let listener = ListenerDef::new("hooks", async || {});
    let former = service
        .start(listener.clone().set("auto_start", "false"))
        .await;
    former.add_due(&service, Message::from_text("1")).await;
    former.app.stop().await;

    service.config = service
        .config
        .replace("store_retries = true", "store_retries = false");
    let moved = Service {
        config: service
            .config
            .replace("hooks.queue = '", "hooks.queue = 'new_"),
        queue: String::new(),
    };
    let running = moved.start(listener.clone()).await;
    or_timeout(async {
        while !format!("{:?}", running.app.health().readiness().await)
            .contains("update their `source`")
        {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    })
    .await;
    let health = format!("{:?}", running.app.health().readiness().await);
    assert!(
        !health.contains("billing"),
        "health reports another service's retries: {health}"
    );
    running.app.stop().await;

    let running = service.start(listener).await;
    running.rows_when(<[StoredRetry]>::is_empty).await;
    running.app.stop().await;
}

/// Stores a retry of the stopped service `billing` in the data source of `service`. Health names
/// only the first stranded queue, so the queue of this retry sorts first.
async fn leave_a_retry_of_another_service(service: &Service) {
    let billing = Service {
        config: service
            .config
            .replace("hooks.queue = '", "hooks.queue = 'billing_"),
        queue: format!("billing_{}", service.queue),
    };
    let mut listener = ListenerDef::new("hooks", async || {}).set("auto_start", "false");
    listener.module = "billing";

    let running = billing.start(listener).await;
    running.add_due(&billing, Message::from_text("1")).await;
    running
        .wait_for_row("SELECT 1 FROM corriere_service WHERE kind = 'retry_owner'")
        .await;
    running.app.stop().await;
}

async fn run_scenarios(broker: &str, create_database: &dyn Fn(&str) -> String) {
    let service = || Service::new(broker, create_database);
    let in_turn = async {
        Box::pin(message_keeps_its_schedule_attempts_and_identity_across_a_restart(service()))
            .await;
        let has_atomic_commits = corriere_core::ConnectionFactory::from_url(broker)
            .unwrap()
            .profile()
            .has_atomic_transactions;
        for ack in if has_atomic_commits {
            &["auto"][..]
        } else {
            &["auto", "transacted"]
        } {
            Box::pin(postponed_batch_returns_as_one_and_is_halved_if_it_fails(
                service(),
                ack,
            ))
            .await;
        }
        Box::pin(stored_message_expires(service())).await;
        Box::pin(handler_is_told_when_its_stored_retry_has_lost_its_lease(
            service(),
        ))
        .await;
        Box::pin(operator_finds_and_changes_stored_messages(service())).await;
        Box::pin(retries_that_are_always_due_take_turns_with_new_messages(
            service(),
        ))
        .await;
    };
    let same = async {
        let with = Box::pin(results_of_a_retry(service(), true));
        let (with, without) = tokio::join!(with, Box::pin(results_of_a_retry(service(), false)));
        assert_eq!(with, without);
    };
    tokio::join!(
        in_turn,
        same,
        Box::pin(short_postponements_add_up_to_a_stored_retry(service())),
        Box::pin(failures_stop_no_healthy_message_and_survive_a_kill(
            service(),
            1_200
        ))
    );
}

fn in_postgres(name: &str) -> String {
    shared_postgres().create(name)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn database_outage_stops_no_healthy_message_and_repeats_no_stored_one() {
    let (nats, mut database) = (Nats::start(1, ""), Database::postgres());
    let service = Service::new(&nats.url(), &|name| database.create(name));
    let (calls, may_end) = (
        Arc::new(AtomicU64::new(0)),
        Arc::new(tokio::sync::Notify::new()),
    );
    let shared = (Arc::clone(&calls), Arc::clone(&may_end));
    let listener = ListenerDef::new("hooks", move |number: u64| {
        let (calls, may_end) = shared.clone();
        async move {
            if number == 1 && calls.fetch_add(1, Ordering::SeqCst) == 0 {
                may_end.notified().await;
            }
            if number == 2 {
                Err(ListenerError::retry_after(Duration::from_secs(9), "down"))
            } else {
                Ok(())
            }
        }
    });
    let running = service.start(listener.set("concurrency", "2-2")).await;
    running.add_due(&service, Message::from_text("1")).await;
    wait_until("the stored retry runs", || {
        calls.load(Ordering::SeqCst) == 1
    })
    .await;

    database.stop();
    may_end.notify_one();
    service.send(&running, [2, 0]).await;
    let container = running.app.listener_registry().get("hooks").unwrap();
    wait_until("all three have run", || {
        container.status().handled == 2 && container.status().failed > 0
    })
    .await;
    wait_until("health tells", || {
        container
            .status()
            .problem()
            .is_some_and(|it| it.contains("data source"))
    })
    .await;

    database.start();
    wait_until("the outage is over", || {
        container.status().problem().is_none()
    })
    .await;
    running
        .rows_when(|rows| rows.len() == 1 && rows[0].message.as_text().unwrap() == Some("2"))
        .await;
    assert_eq!(calls.load(Ordering::SeqCst), 1);
    or_timeout(running.app.stop()).await;
}

/// Starts a service, and returns while it handles a stored retry. The handler ends when notified.
async fn start_a_stored_retry(service: &Service) -> (Running, Arc<tokio::sync::Notify>) {
    let calls = Arc::new(AtomicU64::new(0));
    let may_end = Arc::new(tokio::sync::Notify::new());
    let shared = (Arc::clone(&calls), Arc::clone(&may_end));
    let listener = ListenerDef::new("hooks", move |_: u64| {
        let (calls, may_end) = shared.clone();
        calls.fetch_add(1, Ordering::SeqCst);
        async move { may_end.notified().await }
    });
    let running = service.start(listener).await;
    running.add_due(service, Message::from_text("1")).await;
    wait_until("the stored retry runs", || {
        calls.load(Ordering::SeqCst) == 1
    })
    .await;
    (running, may_end)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn finished_retry_spares_a_new_row_with_its_id() {
    let nats = Nats::start(1, "");
    let service = Service::new(&nats.url(), &in_postgres);
    let (running, may_end) = start_a_stored_retry(&service).await;
    let sql = |sql| shared_postgres().execute(&service.queue, sql);

    // A promoted replica has missed the row, and has given its id to another.
    sql(
        "UPDATE corriere_queues.corriere_retries SET due_at = due_at + 3600000, holder = '', claims = 0",
    );
    may_end.notify_one();
    or_timeout(running.app.stop()).await;
    assert_eq!(
        sql("SELECT count(*) FROM corriere_queues.corriere_retries"),
        "1"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn stop_during_an_outage_waits_to_delete_a_finished_retry() {
    let nats = Nats::start(1, "");
    let mut database = Database::postgres();
    let service = Service::new(&nats.url(), &|name| database.create(name));
    let (running, may_end) = start_a_stored_retry(&service).await;

    database.stop();
    may_end.notify_one();
    let container = running.app.listener_registry().get("hooks").unwrap();
    let early_stop = tokio::time::timeout(Duration::from_secs(3), container.stop()).await;
    assert!(
        early_stop.is_err(),
        "the listener has given up on the database"
    );

    database.start();
    or_timeout(running.app.stop()).await;
    assert_eq!(
        database.execute(
            &service.queue,
            "SELECT count(*) FROM corriere_queues.corriere_retries"
        ),
        "0"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn state_of_a_stored_retry_does_not_depend_on_the_text_of_its_error() {
    let nats = Nats::start(1, "");
    let service = Service::new(&nats.url(), &in_postgres);
    let running = service
        .start(ListenerDef::new("hooks", async |_: u64| {}))
        .await;
    let mut message = Message::from_text("1");
    message.headers_mut().destination = Some(queue(&service.queue));

    for (state, error) in [
        (
            RetryState::Retrying,
            "waits for its dead-letter queue: down",
        ),
        (RetryState::DeadLettering, "rejected"),
    ] {
        let wait = Wait {
            delay: Duration::ZERO,
            failures: 1,
            error: error.to_owned(),
            state,
            keeps_crashes: false,
        };
        running
            .table
            .add(&running.owner, &[(&message, wait)])
            .await
            .unwrap();
    }
    running.rows_when(<[_]>::is_empty).await;

    running.wait_for_dead_letter("rejected").await;
    let container = running.app.listener_registry().get("hooks").unwrap();
    or_timeout(container.stop()).await;
    assert_eq!(container.status().handled, 1);
    or_timeout(running.app.stop()).await;
}

/// The listener keeps a message whose insert has timed out, so a row that appeared later would run
/// it twice.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn abandoned_insert_stores_no_retry() {
    use sqlx::{Connection, Executor, PgConnection};
    const LOCK: &str = "BEGIN; LOCK corriere_queues.corriere_retries IN SHARE MODE";

    let (nats, database) = (Nats::start(1, ""), Database::postgres());
    let service = Service::new(&nats.url(), &|_| database.url());
    let running = service
        .start(ListenerDef::new("hooks", async |_: u64| {}))
        .await;
    let mut blocker = PgConnection::connect(&database.url()).await.unwrap();
    let mut message = Message::from_text("1");
    message.headers_mut().destination = Some(queue(&service.queue));
    let rows = [(
        &message,
        Wait {
            delay: HOUR,
            failures: 1,
            error: "down".to_owned(),
            state: RetryState::Retrying,
            keeps_crashes: false,
        },
    )];
    // Prepares the statement on each connection. Otherwise the lock would stop it before its values
    // are sent.
    for _ in 0..20 {
        running.table.add(&running.owner, &rows).await.unwrap();
    }

    blocker.execute(LOCK).await.unwrap();
    let insert = running.table.add(&running.owner, &rows);
    assert!(
        tokio::time::timeout(Duration::from_secs(1), insert)
            .await
            .is_err()
    );
    blocker.execute("COMMIT").await.unwrap();
    // Waits for the end of the insert.
    or_timeout(blocker.execute(LOCK)).await.unwrap();
    blocker.execute("COMMIT").await.unwrap();

    assert_eq!(running.table.count(&running.owner).await.unwrap(), 20);
    or_timeout(running.app.stop()).await;
}

fn kafka_url() -> String {
    format!("{}&kafka.partitions=1", Kafka::shared().url_for("GROUP"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ and PostgreSQL; run `cargo xtask release-check slow`"]
async fn retries_of_rabbitmq_wait_in_postgres() {
    run_scenarios(Peer::rabbitmq().url(), &in_postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
async fn retries_of_activemq_wait_in_sqlite() {
    let directory = tempfile::tempdir().unwrap();
    run_scenarios(Peer::activemq().url(), &|name| {
        format!("sqlite:{}/{name}.db", directory.path().display())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, Kafka and PostgreSQL; run `cargo xtask release-check slow`"]
async fn retries_of_kafka_wait_in_postgres() {
    run_scenarios(&kafka_url(), &in_postgres).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and MariaDB; run `cargo xtask release-check slow`"]
async fn retries_of_nats_wait_in_mariadb() {
    let (nats, database) = (Nats::start(1, ""), Database::mariadb());
    run_scenarios(&nats.url(), &|name| database.create(name)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs every broker and PostgreSQL; run `cargo xtask release-check slow`"]
async fn fifty_thousand_failures_stop_no_healthy_message() {
    let brokers = [
        kafka_url(),
        Peer::activemq().url().to_owned(),
        Peer::rabbitmq().url().to_owned(),
    ];
    for broker in &brokers {
        let service = Service::new(broker, &in_postgres);
        Box::pin(failures_stop_no_healthy_message_and_survive_a_kill(
            service, 50_000,
        ))
        .await;
        println!("{broker} has passed");
    }
}
