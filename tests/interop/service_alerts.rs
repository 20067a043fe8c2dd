//! Tests a service's alert rules on the scrapes of real processes.
//!
//! Each test brings a service into a state, and scrapes its instances. `promtool` then evaluates
//! the rules as if that state had lasted for an hour and a half.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere::sql::sqlx::AnyPool;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::HANG_TIMEOUT;
use corriere_tests::databases::Database;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::free_port;
use corriere_tests::http_client::agent;
use corriere_tests::nats::Nats;
use corriere_tests::process::KillOnDrop;
use serde_json::{Value, json};

use crate::examples::program::workspace;
use crate::external::output_of;

const CONFIG_VARIABLE: &str = "ALERTS_TEST_CONFIG";
const MINUTES: u32 = 90;
/// The gauges that grow with the clock for as long as a message waits.
const AGES: [&str; 3] = [
    "corriere_queue_due_seconds",
    "corriere_queue_oldest_seconds",
    "corriere_outbox_lag_seconds",
];
const UP: u32 = 0;
const DEGRADED: u32 = 1;
const DOWN: u32 = 2;

async fn mail(job: String) -> Result<(), ListenerError> {
    match job.as_str() {
        "long" => std::future::pending().await,
        "throttled" => Err(ListenerError::rate_limited(Duration::from_secs(1), "429")),
        "later" => Err(ListenerError::postpone(Duration::from_hours(1), "not yet")),
        "bad" => Err(ListenerError::redeliver("the mail server is down")),
        _ => Ok(()),
    }
}

fn shop(config: &str) -> ApplicationBuilder {
    application_builder(config).add_listener(
        ListenerDef::new("mail", mail)
            .queue("mail")
            .set("concurrency", "2-4"),
    )
}

/// Runs an instance for the other tests. Each instance needs a process, because metrics are global.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(config) = env::var(CONFIG_VARIABLE) else {
        return;
    };
    let _app = shop(&config).start().await.unwrap();
    io::read_to_string(io::stdin()).unwrap();
}

struct Instance {
    /// The role, which is also the name of the job in Prometheus.
    role: &'static str,
    address: String,
    _process: KillOnDrop,
}

impl Instance {
    async fn start(role: &'static str, config: &str) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let config = format!(
            "management.listen = '{address}'\napplication.send_only = {}\n{config}",
            role == "web"
        );
        let mut command = Command::new(env::current_exe().unwrap());
        command.args([
            "--exact",
            "service_alerts::child_main",
            "--ignored",
            "--nocapture",
        ]);
        command.env(CONFIG_VARIABLE, config).stdin(Stdio::piped());

        let instance = Self {
            role,
            address,
            _process: KillOnDrop(command.spawn().unwrap()),
        };
        instance
            .scrape_when(|it| it.has(r#"component="application""#, UP))
            .await;
        instance
    }

    /// Returns the first scrape that satisfies `condition`.
    async fn scrape_when(&self, condition: impl Fn(&Scrape) -> bool) -> Scrape {
        let start = Instant::now();
        loop {
            let scrape = self.scrape();
            if scrape.as_ref().is_ok_and(&condition) {
                return scrape.unwrap();
            }
            assert!(
                start.elapsed() < HANG_TIMEOUT,
                "the state was not reached: {scrape:?}"
            );
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }

    fn scrape(&self) -> anyhow::Result<Scrape> {
        // Prometheus also gives up after ten seconds.
        let request = agent().get(format!("http://{}/metrics", self.address));
        let request = request
            .config()
            .timeout_global(Some(Duration::from_secs(10)))
            .build();
        let text = request.call()?.body_mut().read_to_string()?;

        let mut samples = Vec::new();
        for line in text.lines().filter(|line| line.starts_with("corriere_")) {
            let (series, value) = line.rsplit_once(' ').unwrap();
            let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
            let series = format!(
                r#"{name}{{job="{}",instance="{}",{labels}"#,
                self.role, self.address
            );
            samples.push((series, value.to_owned()));
        }
        Ok(Scrape(samples))
    }
}

/// The series of one instance, with their values.
#[derive(Debug)]
struct Scrape(Vec<(String, String)>);

impl Scrape {
    /// Returns the values of the series whose name or labels contain `text`.
    fn values(&self, text: &str) -> impl Iterator<Item = f64> {
        self.0
            .iter()
            .filter(move |(series, _)| series.contains(text))
            .map(|(_, value)| value.parse().unwrap())
    }

    fn has(&self, text: &str, value: u32) -> bool {
        self.values(text)
            .any(|actual| actual.total_cmp(&value.into()).is_eq())
    }

    fn is_positive(&self, text: &str) -> bool {
        self.values(text).any(|value| value > 0.0)
    }

    /// Returns `false` if a connection check has failed, as it can by chance on a busy machine.
    fn is_connected(&self) -> bool {
        !self.has("connection_factories.", DOWN) && !self.has("data_sources.", DOWN)
    }

    fn is_up(&self) -> bool {
        !self.is_positive("corriere_health_status")
    }

    fn has_backlog(&self) -> bool {
        self.is_positive("corriere_queue_due_seconds")
    }
}

/// Asserts exactly which alerts fire at any time, if the instances keep answering with `scrapes`.
fn assert_alerts(state: &str, scrapes: &[Scrape], expected: &[&str]) {
    let mut input = Vec::new();
    for (series, value) in scrapes.iter().flat_map(|scrape| &scrape.0) {
        let grows = value != "0" && AGES.iter().any(|age| series.starts_with(age));
        let step = if grows { 60 } else { 0 };
        input.push(json!({ "series": series, "values": format!("{value}+{step}x{MINUTES}") }));
    }

    let samples: Value = expected
        .iter()
        .map(|name| json!({ "labels": format!("{{alertname='{name}'}}"), "value": 1 }))
        .collect();
    let query = json!({
        "expr": format!("group by (alertname) (count_over_time(ALERTS{{alertstate='firing'}}[{MINUTES}m]))"),
        "eval_time": format!("{MINUTES}m"),
        "exp_samples": samples,
    });
    let cases = json!({
        "rule_files": [workspace().join("container/observability/alerts.yml")],
        "tests": [{ "name": state, "interval": "1m", "input_series": input, "promql_expr_test": [query] }],
    });

    println!("{state}: {scrapes:?}");
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, cases.to_string()).unwrap();
    output_of(
        Command::new("promtool")
            .args(["test", "rules"])
            .arg(file.path()),
    );
}

/// A web process and a worker, which reach their database through a proxy.
struct Shop {
    web: Instance,
    worker: Instance,
    /// The application through which the test sends and pauses. Nobody scrapes it.
    operator: Application,
    config: String,
    proxy: FaultProxy,
    database: Database,
}

impl Shop {
    async fn start(settings: &str) -> Self {
        let database = Database::postgres();
        let address = format!("127.0.0.1:{}", database.port());
        let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
        let config = format!("data_sources.shop.url = '{}'\n{settings}", database.url());
        let operator = shop(&config).send_only().start().await.unwrap();

        let config = config.replace(&address, proxy.url().trim_start_matches("tcp://"));
        let web = Instance::start("web", &config).await;
        let worker = Instance::start("worker", &config).await;
        let shop = Self {
            web,
            worker,
            operator,
            config,
            proxy,
            database,
        };
        shop.scrape_when(is_at_rest).await;
        shop
    }

    async fn send(&self, job: &str, count: usize) {
        let template = self.operator.template().unwrap();
        template
            .to("mail")
            .convert_and_send_batch(&vec![job; count])
            .await
            .unwrap();
    }

    async fn scrape_when(&self, condition: impl Fn(&Scrape) -> bool) -> [Scrape; 2] {
        [
            self.web.scrape_when(&condition).await,
            self.worker.scrape_when(&condition).await,
        ]
    }
}

fn is_at_rest(scrape: &Scrape) -> bool {
    scrape.is_up() && scrape.has("corriere_listener_instances", 1) && !scrape.has_backlog()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and Prometheus"]
async fn healthy_service_is_silent_and_a_pause_is_no_outage() {
    let shop = Shop::start("").await;
    assert_alerts("idle", &shop.scrape_when(is_at_rest).await, &[]);

    shop.send("quick", 20).await;
    shop.worker
        .scrape_when(|it| it.has("corriere_processed_messages_total", 20))
        .await;
    shop.send("long", 1).await;
    shop.worker
        .scrape_when(|it| it.has("corriere_listener_busy_workers", 1))
        .await;
    assert_alerts("healthy", &shop.scrape_when(is_at_rest).await, &[]);

    let listener = shop.operator.service().listener("mail").unwrap();
    listener.pause().await.unwrap();
    shop.send("quick", 5).await;
    let stands_still = |it: &Scrape| {
        it.is_connected() && it.has_backlog() && it.has("corriere_listener_instances", 0)
    };
    assert_alerts(
        "paused",
        &shop.scrape_when(stands_still).await,
        &["ListenerIsPaused"],
    );

    // Without the pause, the same backlog is an outage.
    drop(shop.worker);
    listener.resume().await.unwrap();
    let web = shop
        .web
        .scrape_when(|it| stands_still(it) && !it.is_positive("paused"))
        .await;
    assert_alerts(
        "no worker",
        &[web],
        &["MessagesWaitTooLong", "NoInstanceReceives"],
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and Prometheus"]
async fn lost_database_fires_in_every_role_until_it_is_back() {
    let shop = Shop::start("").await;
    let is_cut_off = |it: &Scrape| it.has("data_sources.shop", DOWN);

    shop.proxy.go_offline();
    for scrape in shop.scrape_when(is_cut_off).await {
        assert_alerts("refused connections", &[scrape], &["ComponentIsDown"]);
    }
    shop.proxy
        .set_target(&format!("tcp://127.0.0.1:{}", shop.database.port()));
    shop.scrape_when(is_at_rest).await;

    shop.proxy.blackhole();
    for scrape in shop.scrape_when(is_cut_off).await {
        assert_alerts("silent database", &[scrape], &["ComponentIsDown"]);
    }

    // The count that began during the silence never gets an answer. It must not freeze the gauges.
    shop.proxy.resume_for_new_connections();
    let template = shop.operator.template().unwrap();
    template
        .to("mail")
        .delay(Duration::from_secs(86_400))
        .convert_and_send("quick")
        .await
        .unwrap();
    shop.scrape_when(|it| it.is_positive(r#"state="scheduled""#))
        .await;
    assert_alerts("recovered", &shop.scrape_when(is_at_rest).await, &[]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and Prometheus"]
async fn stuck_outbox_fires() {
    let shop = Shop::start("").await;
    let unreadable_row = "INSERT INTO corriere_queues.corriere_outbox \
        (created_at, message_key, destination, message_group, headers, body) \
        VALUES (EXTRACT(EPOCH FROM now()) * 1000, 'key', 'queue://mail', '', 'corrupt', '')";
    shop.database.execute("corriere", unreadable_row);

    let scrapes = shop
        .scrape_when(|it| it.is_connected() && it.has("data_sources.shop", DEGRADED))
        .await;
    assert_alerts(
        "stuck outbox",
        &scrapes,
        &["ComponentIsDegraded", "OutboxIsStuck"],
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL, NATS and Prometheus"]
async fn lost_broker_fires_in_every_role() {
    let mut nats = Nats::start(1, "");
    let shop = Shop::start(&format!("connection_factories.main.url = '{}'", nats.url())).await;
    assert_alerts("idle", &shop.scrape_when(is_at_rest).await, &[]);

    nats.kill(0);
    let mut transaction = shop
        .operator
        .bean::<AnyPool>("shop")
        .unwrap()
        .begin()
        .await
        .unwrap();
    let template = shop.operator.template().unwrap();
    template
        .to("mail")
        .convert_and_send_in(&mut transaction, "quick")
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let has_noticed = |it: &Scrape| {
        it.has("connection_factories.main", DOWN)
            && it.has("corriere_listener_instances", 0)
            && it.is_positive("corriere_outbox_lag_seconds")
    };
    for scrape in shop.scrape_when(has_noticed).await {
        assert_alerts(
            "lost broker",
            &[scrape],
            &["ComponentIsDown", "NoInstanceReceives", "OutboxIsStuck"],
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and Prometheus"]
async fn listener_that_stays_degraded_fires() {
    let nats = Nats::start(1, "");
    let config = format!("connection_factories.main.url = '{}'", nats.url());
    let worker = Instance::start("worker", &config).await;
    let sender = shop(&config).send_only().start().await.unwrap();
    let id = sender
        .template()
        .unwrap()
        .to("mail")
        .convert_and_send("throttled")
        .await
        .unwrap();

    let is_degraded = |it: &Scrape| {
        it.has("listeners.mail", DEGRADED) && it.has("corriere_listener_instances", 1)
    };
    assert_alerts(
        "degraded",
        &[worker.scrape_when(is_degraded).await],
        &["ComponentIsDegraded"],
    );

    let (_, health) = corriere_tests::http_client::get(&worker.address, "/health/ready");
    assert!(health.contains(&format!("message `{id}`")), "{health}");
}

/// `ListenerOnlyFails` relies on this difference.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS"]
async fn postponement_is_counted_apart_from_a_failure() {
    let nats = Nats::start(1, "");
    let config = format!("connection_factories.main.url = '{}'", nats.url());
    let worker = Instance::start("worker", &config).await;
    let sender = shop(&config).send_only().start().await.unwrap();
    let template = sender.template().unwrap();

    template.convert_and_send_to("mail", "later").await.unwrap();
    let scrape = worker
        .scrape_when(|it| it.is_positive("processed_messages"))
        .await;
    assert!(scrape.has(r#"outcome="postponed""#, 1), "{scrape:?}");

    template.convert_and_send_to("mail", "bad").await.unwrap();
    let scrape = worker
        .scrape_when(|it| it.is_positive(r#"outcome="redelivered""#))
        .await;
    assert!(scrape.has(r#"outcome="postponed""#, 1), "{scrape:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and Prometheus"]
async fn backlog_behind_a_shared_concurrency_is_silent() {
    assert_limit_is_silent("shared_concurrency = 1", "long", "shared_concurrency").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL and Prometheus"]
async fn backlog_behind_a_shared_rate_limit_is_silent() {
    let limit = "rate_limit = { messages = 1, per = '1h', shared = true }";
    assert_limit_is_silent(limit, "quick", "rate_limit_reached").await;
}

async fn assert_limit_is_silent(limit: &str, job: &str, hold: &str) {
    let shop = Shop::start(&format!("listeners.mail.{limit}")).await;
    shop.send(job, 5).await;
    shop.worker
        .scrape_when(|it| it.is_positive("busy_workers") || it.is_positive("processed_messages"))
        .await;

    // This worker never gets a turn.
    let latecomer = Instance::start("worker", &shop.config).await;
    let both_wait = |it: &Scrape| it.is_connected() && it.has_backlog() && it.has(hold, 2);
    let mut scrapes = Vec::from(shop.scrape_when(both_wait).await);
    scrapes.push(latecomer.scrape_when(both_wait).await);
    assert_alerts("at a limit", &scrapes, &[]);
}
