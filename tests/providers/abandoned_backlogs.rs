//! Tests that an operator sees and can delete the messages that a new release leaves without a
//! listener, on the journal and on PostgreSQL.

use corriere::ApplicationBuilder;
use corriere::console::Redactor;
use corriere::core::AcknowledgeMode;
use corriere::observability::HealthStatus;
use corriere::prelude::*;
use corriere::service::{QueueSummary, ServiceError, State};
use corriere_tests::admin_client::{AdminClient, with_console};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{queue, wait_until, with_timeout};
use corriere_tests::log_capture::LogCapture;
use corriere_tests::{free_port, http_client};
use tempfile::TempDir;

use crate::peer::shared_postgres;

const STATES: [State; 3] = [State::Waiting, State::Scheduled, State::Retrying];
const LISTEN: &str = "broker.listen = ['tcp://127.0.0.1:0']";
const OTHERS: &str = "other queues of the embedded broker";

/// The store that the releases of one service use, one after the other.
struct Shop {
    config: String,
    _directory: TempDir,
}

/// A running release.
struct Release {
    app: Application,
    management: String,
}

async fn mail(text: String) -> Result<(), ListenerError> {
    match text.as_str() {
        "retry" => Err(ListenerError::retry_after(secs(3_600), "refused")),
        "dead" => Err(ListenerError::dead_letter("no such address")),
        _ => Ok(()),
    }
}

fn on_queue(name: &'static str) -> ListenerDef {
    ListenerDef::new(name, mail)
        .queue(name)
        .set("concurrency", "2-2")
}

fn subscriber(id: &'static str, subscription: &str) -> ListenerDef {
    ListenerDef::new(id, mail)
        .topic("events")
        .set("subscription", subscription)
}

impl Shop {
    fn on_the_journal() -> Self {
        let directory = tempfile::Builder::new().prefix("shop").tempdir().unwrap();
        let name = directory.path().file_name().unwrap().display();
        let path = directory.path().display();
        Self {
            config: format!("broker.name = '{name}'\nbroker.data_directory = '{path}'"),
            _directory: directory,
        }
    }

    fn on_postgres() -> Self {
        let url = shared_postgres().create_unique();
        Self {
            config: format!("data_sources.database.url = '{url}'"),
            _directory: tempfile::tempdir().unwrap(),
        }
    }

    async fn deploy<const N: usize>(&self, listeners: [ListenerDef; N]) -> Release {
        Release::start(self.builder().listeners(listeners)).await
    }

    fn builder(&self) -> ApplicationBuilder {
        self.with("")
    }

    fn with(&self, config: &str) -> ApplicationBuilder {
        application_builder(&format!("{}\n{config}", self.config))
    }
}

impl Release {
    async fn start(builder: ApplicationBuilder) -> Self {
        let management = format!("127.0.0.1:{}", free_port());
        let builder = builder.set("management.listen", management.as_str());
        Self {
            app: builder.start().await.unwrap(),
            management,
        }
    }

    async fn send(&self, to: &str, texts: &[&str]) {
        let template = self.app.template().unwrap();
        template.to(to).convert_and_send_batch(texts).await.unwrap();
    }

    async fn schedule(&self, to: &str, seconds: u64) {
        let template = self.app.template().unwrap();
        let reminder = template.to(to).delay(secs(seconds));
        reminder.convert_and_send("reminder").await.unwrap();
    }

    async fn wait_for_failures(&self, listener: &str, count: u64) {
        let container = self.app.listener_registry().get(listener).unwrap();
        wait_until("the messages have failed", || {
            container.status().failed >= count
        })
        .await;
    }

    /// Returns the rows that have messages and no listener.
    async fn abandoned(&self) -> Vec<QueueSummary> {
        let mut queues = self.app.service().queues().await.unwrap();
        queues.retain(|it| it.listeners.is_empty() && counts(it) != [0; 3]);
        queues
    }

    /// Waits for the row without a listener whose name contains `part`, and which has the
    /// `expected` numbers of waiting, scheduled and retrying messages.
    async fn row(&self, part: &str, expected: [u64; 3]) -> QueueSummary {
        let wait = async {
            loop {
                let mut rows = self.abandoned().await.into_iter();
                match rows.find(|it| it.name.contains(part) && counts(it) == expected) {
                    Some(row) => return row,
                    None => tokio::time::sleep(secs(1) / 10).await,
                }
            }
        };
        with_timeout(&format!("`{part}` to have {expected:?}"), Box::pin(wait)).await
    }

    /// Searches for `text` among the messages of `row` in `state`, and then deletes all of them.
    async fn find_and_delete(&self, row: &QueueSummary, state: State, text: &str) {
        let messages = self.app.service().queue(&row.name).messages(state);
        let found = messages.clone().search(text).list().await.unwrap();
        assert_eq!(found.messages.len(), 1, "{text} in {}", row.name);
        let deleted = messages.delete().await.unwrap().succeeded;
        assert_eq!(deleted, row.count(state).unwrap().messages, "{}", row.name);
    }

    fn metrics(&self) -> String {
        http_client::get(&self.management, "/metrics").1
    }

    async fn expect_sample(&self, sample: &str) {
        let wait = async {
            while !self.metrics().lines().any(|line| line == sample) {
                tokio::time::sleep(secs(1) / 4).await;
            }
        };
        with_timeout(sample, wait).await;
    }

    async fn expect_unconsumed(&self, destination: &str, subscription: &str, messages: u64) {
        let labels = format!(r#"destination="{destination}",subscription="{subscription}""#);
        let sample = format!("corriere_queue_unconsumed_messages{{{labels}}} {messages}");
        self.expect_sample(&sample).await;
    }

    async fn stop_without_backlog(self) {
        let wait = async {
            while !self.abandoned().await.is_empty() {
                tokio::time::sleep(secs(1) / 10).await;
            }
        };
        with_timeout("no backlog to be left", Box::pin(wait)).await;
        self.stop().await;
    }

    async fn stop(self) {
        self.app.stop().await;
    }
}

fn counts(queue: &QueueSummary) -> [u64; 3] {
    STATES.map(|state| queue.count(state).map_or(0, |count| count.messages))
}

/// Leaves two waiting messages, a reminder, a retry and a dead letter behind for `emails`.
async fn leave_emails_behind(shop: &Shop) {
    let old = shop.deploy([on_queue("emails")]).await;
    old.send("emails", &["retry", "dead"]).await;
    old.wait_for_failures("emails", 2).await;
    old.app.listener_registry().stop("emails").await.unwrap();
    old.send("emails", &["order 4711", "order 4712"]).await;
    old.schedule("emails", 3_600).await;
    old.stop().await;
}

async fn clean_up_emails(release: Release) {
    let emails = release.row("queue://emails", [2, 1, 1]).await;
    let letters = release.row("queue://DLQ.emails", [1, 0, 0]).await;
    assert!(emails.is_unconsumed && !emails.is_dead_letter_queue);
    assert!(letters.is_dead_letter_queue && !letters.is_unconsumed);
    release.expect_unconsumed("queue://emails", "", 3).await;
    // On a remote broker, startup does not wait for a queue's listener to subscribe.
    with_timeout("the release to be ready despite the backlog", async {
        while release.app.health().readiness().await.status != HealthStatus::Up {
            tokio::time::sleep(secs(1) / 10).await;
        }
    })
    .await;

    for (state, text) in STATES.into_iter().zip(["4711", "reminder", "retry"]) {
        release.find_and_delete(&emails, state, text).await;
    }
    release
        .find_and_delete(&letters, State::Waiting, "dead")
        .await;
    release.stop_without_backlog().await;
}

async fn renamed_queue(shop: Shop) {
    leave_emails_behind(&shop).await;
    clean_up_emails(shop.deploy([on_queue("mails")]).await).await;
}

async fn removed_listener(shop: Shop) {
    leave_emails_behind(&shop).await;
    clean_up_emails(shop.deploy([]).await).await;
}

async fn renamed_subscription(shop: Shop) {
    let named = |name| [subscriber("audit", name).set("shared", "true")];
    shop.deploy(named("former")).await.stop().await;

    let release = shop.deploy(named("current")).await;
    release.send("topic://events", &["paid", "shipped"]).await;
    let former = release.row("former", [2, 0, 0]).await;
    assert_eq!(former.subscription.as_deref(), Some("former"));
    release
        .expect_unconsumed("topic://events", "former", 2)
        .await;
    release
        .find_and_delete(&former, State::Waiting, "paid")
        .await;

    release.send("topic://events", &["refunded"]).await;
    assert_eq!(release.row("former", [1, 0, 0]).await.name, former.name);
    let factory = release.app.template().unwrap().connection_factory().clone();
    let connection = factory.create_connection().await.unwrap();
    let session = connection.create_session(AcknowledgeMode::Auto).await;
    session.unwrap().unsubscribe_shared("former").await.unwrap();
    connection.close().await.unwrap();
    release.stop_without_backlog().await;
}

async fn misspelt_destination(shop: Shop) {
    let release = shop.deploy([on_queue("emails")]).await;
    release.send("email", &["order 4711"]).await;
    let row = release.row("queue://email", [1, 0, 0]).await;
    release.expect_unconsumed("queue://email", "", 1).await;
    release.find_and_delete(&row, State::Waiting, "4711").await;
    release.stop_without_backlog().await;
}

async fn queue_with_only_reminders(shop: Shop) {
    let release = shop.deploy([on_queue("emails")]).await;
    release.schedule("nudges", 3_600).await;
    let row = release.row("queue://nudges", [0, 1, 0]).await;
    release.expect_unconsumed("queue://nudges", "", 0).await;
    release
        .find_and_delete(&row, State::Scheduled, "reminder")
        .await;
    release.stop_without_backlog().await;
}

async fn queue_with_only_dead_letters(shop: Shop) {
    let old = shop.deploy([on_queue("emails")]).await;
    old.send("emails", &["dead"]).await;
    old.wait_for_failures("emails", 1).await;
    old.stop().await;

    let release = shop.deploy([on_queue("mails")]).await;
    let row = release.row("queue://DLQ.emails", [1, 0, 0]).await;
    let labels = r#"destination="queue://DLQ.emails",subscription="",state="dead""#;
    let sample = format!("corriere_queue_messages{{{labels}}} 1");
    release.expect_sample(&sample).await;
    assert!(
        !release
            .metrics()
            .contains("corriere_queue_unconsumed_messages")
    );
    release.find_and_delete(&row, State::Waiting, "dead").await;
    release.stop_without_backlog().await;
}

macro_rules! on_both_brokers {
    ($($scenario:ident),* $(,)?) => {$(
        mod $scenario {
            use super::Shop;

            #[tokio::test(flavor = "multi_thread")]
            async fn on_the_journal() {
                Box::pin(super::$scenario(Shop::on_the_journal())).await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
            async fn on_postgres() {
                Box::pin(super::$scenario(Shop::on_postgres())).await;
            }
        }
    )*};
}

on_both_brokers! {
    renamed_queue,
    removed_listener,
    renamed_subscription,
    misspelt_destination,
    queue_with_only_reminders,
    queue_with_only_dead_letters,
}

#[tokio::test]
async fn startup_warns_only_about_backlogs_without_a_declared_listener() {
    let shop = Shop::on_the_journal();
    leave_emails_behind(&shop).await;
    let warnings = async |builder: ApplicationBuilder| {
        let (log, _guard) = LogCapture::capture();
        builder.start().await.unwrap().stop().await;
        log.lines_containing(&["WARN", "declares no listener"])
    };

    let renamed = warnings(shop.builder().listeners([on_queue("mails")])).await;
    let named = "4 in queue://emails, 1 in queue://DLQ.emails;";
    assert!(
        matches!(&*renamed, [line] if line.contains(named)),
        "{renamed:?}"
    );

    let declared = || shop.builder().listeners([on_queue("emails")]);
    for builder in [
        declared().set("listeners.emails.enabled", false),
        declared().send_only(),
        shop.with(LISTEN).listeners([]),
    ] {
        assert_eq!(warnings(builder).await, [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn due_reminders_are_deleted_in_bulk_only_without_a_declared_listener() {
    let disabled = on_queue("declared").set("enabled", "false");
    let shop = Shop::on_the_journal();
    let release = shop.deploy([disabled]).await;
    for (name, expected) in [("queue://declared", 1), ("queue://undeclared", 2)] {
        release.send(name, &["order"]).await;
        release.schedule(name, 1).await;
        release.row(name, [2, 0, 0]).await;
        let waiting = release.app.service().queue(name).messages(State::Waiting);
        assert_eq!(
            waiting.delete().await.unwrap().succeeded,
            expected,
            "{name}"
        );
    }

    let row = release.row("queue://declared", [1, 0, 0]).await;
    let spared = release
        .app
        .service()
        .queue(&row.name)
        .messages(State::Waiting);
    let ids = spared
        .list()
        .await
        .unwrap()
        .messages
        .into_iter()
        .map(|it| it.id);
    assert_eq!(spared.ids(ids).delete().await.unwrap().succeeded, 1);
    release.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn advice_names_the_disabled_listener_or_the_call_that_deletes_a_subscription() {
    let shop = Shop::on_the_journal();
    leave_emails_behind(&shop).await;
    let shared = |name| subscriber(name, name).set("shared", "true");
    shop.deploy([shared("audit"), shared("former")])
        .await
        .stop()
        .await;

    let disabled = [on_queue("emails"), shared("audit")].map(|it| it.set("enabled", "false"));
    let release = shop.deploy(disabled).await;
    release.send("topic://events", &["paid"]).await;
    for (name, expected) in [
        ("DLQ.emails", "`emails`, which is disabled"),
        ("audit", "`audit`, which is disabled"),
        ("former", r#"delete_subscription("@shared", "former")"#),
    ] {
        let advice = release.row(name, [1, 0, 0]).await.advice.unwrap();
        assert!(advice.contains(expected), "{advice}");
    }
    release.stop().await;
}

#[tokio::test]
async fn dead_letters_that_their_listener_cannot_show_get_a_row_but_no_warning() {
    let shop = Shop::on_the_journal();
    let wildcard = || ListenerDef::new("regions", mail).queue("regions.>");
    let own_queue = || on_queue("emails").set("dead_letter_queue", "failed");
    let old = shop.deploy([wildcard(), own_queue()]).await;
    old.send("regions.eu", &["dead"]).await;
    old.send("emails", &["dead"]).await;
    old.wait_for_failures("regions", 1).await;
    old.wait_for_failures("emails", 1).await;
    // An expired message goes to this queue, although the listener names another one.
    old.send("DLQ.emails", &["expired"]).await;
    old.stop().await;

    let (log, _guard) = LogCapture::capture();
    let disabled = own_queue().set("enabled", "false");
    let release = shop.deploy([wildcard(), disabled]).await;
    assert_eq!(log.lines_containing(&["declares no listener"]), [""; 0]);
    for (name, owner) in [
        ("DLQ.regions.eu", "`regions`"),
        ("DLQ.emails", "`emails`"),
        ("failed", "`emails`"),
    ] {
        let row = release.row(name, [1, 0, 0]).await;
        assert!(row.is_dead_letter_queue && !row.is_unconsumed, "{name}");
        assert!(row.advice.unwrap().contains(owner), "{name}");
    }
    release.stop().await;
}

#[tokio::test]
async fn dead_letters_of_a_former_topic_get_no_row_and_no_warning() {
    let shop = Shop::on_the_journal();
    let on_topic = |topic: &'static str| {
        ListenerDef::new("audit", mail)
            .topic(topic)
            .set("subscription", "audit")
            .set("shared", true)
            .set("dead_letter_queue", "failed.{destination}")
    };
    let old = shop.deploy([on_topic("created")]).await;
    let container = old.app.listener_registry().get("audit").unwrap();
    with_timeout("the subscription", container.ready()).await;
    old.send("topic://created", &["dead"]).await;
    old.wait_for_failures("audit", 1).await;
    old.stop().await;

    let (log, _guard) = LogCapture::capture();
    let release = shop.deploy([on_topic("shipped")]).await;
    let container = release.app.listener_registry().get("audit").unwrap();
    with_timeout("the subscription", container.ready()).await;
    assert_eq!(log.lines_containing(&["declares no listener"]), [""; 0]);
    assert!(release.abandoned().await.is_empty());
    let listener = release.app.service().listener("audit").unwrap();
    let causes = listener.messages(State::Dead).causes().await.unwrap();
    assert_eq!(causes.messages, 1);
    release.stop().await;
}

#[corriere::scheduled(every = "1h", queue = "ticks")]
async fn tick() {}

#[tokio::test(flavor = "multi_thread")]
async fn backlogs_of_listeners_and_bookkeeping_get_no_further_row() {
    let shop = Shop::on_the_journal();
    let sharing = || shop.with("broker.dead_letter_strategy = 'shared'");
    let old = Release::start(sharing().listeners([on_queue("removed")])).await;
    old.send("removed", &["dead"]).await;
    old.wait_for_failures("removed", 1).await;
    old.stop().await;

    let wildcard = ListenerDef::new("regions", mail).queue("regions.>");
    let listeners = [
        on_queue("emails"),
        wildcard.set("auto_start", "false"),
        tick::DEF,
    ];
    let release = Release::start(sharing().listeners(listeners)).await;
    release.send("emails", &["dead"]).await;
    release.wait_for_failures("emails", 1).await;
    release.send("regions.eu", &["order"]).await;
    release.schedule("emails", 3_600).await;

    let factory = release.app.template().unwrap().connection_factory().clone();
    let connection = factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let temporary = session.create_temporary_queue().await.unwrap();
    let template = release.app.template().unwrap();
    template
        .to(temporary.destination())
        .convert_and_send("reply")
        .await
        .unwrap();

    let names = Vec::from_iter(release.abandoned().await.into_iter().map(|row| row.name));
    assert_eq!(names, [""; 0]);
    connection.close().await.unwrap();
    release.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queue_with_an_open_consumer_is_listed_but_raises_no_alert() {
    let shop = Shop::on_the_journal();
    let release = shop.deploy([]).await;
    let factory = release.app.template().unwrap().connection_factory().clone();
    let connection = factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let _consumer = session.create_consumer(&queue("exports")).await.unwrap();

    release.send("exports", &["order"]).await;
    assert!(
        !release
            .row("queue://exports", [1, 0, 0])
            .await
            .is_unconsumed
    );
    connection.close().await.unwrap();
    release.expect_unconsumed("queue://exports", "", 1).await;
    release.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_messages_of_a_topic_are_listed_but_not_deleted() {
    let shop = Shop::on_the_journal();
    let release = shop.deploy([]).await;
    release.schedule("topic://events", 3_600).await;
    let row = release.row("topic://events", [0, 1, 0]).await;
    let scheduled = release
        .app
        .service()
        .queue(&row.name)
        .messages(State::Scheduled);
    assert_eq!(scheduled.list().await.unwrap().messages.len(), 1);
    let refusal = scheduled.delete().await.unwrap_err();
    assert!(refusal.to_string().contains("all subscribers"), "{refusal}");
    release.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_of_the_same_name_have_their_own_rows_and_gauges() {
    let shop = Shop::on_the_journal();
    let of_client = |id| subscriber(id, "audit").set("client_id", id);
    shop.deploy([of_client("north"), of_client("south")])
        .await
        .stop()
        .await;

    let shared = subscriber("audit", "audit").set("shared", "true");
    let release = shop.deploy([shared]).await;
    release.send("topic://events", &["paid"]).await;
    let north = release.row(r#"client "north""#, [1, 0, 0]).await;
    release.row(r#"client "south""#, [1, 0, 0]).await;
    let label = north.name.replace('"', r#"\""#);
    release.expect_unconsumed(&label, "audit", 1).await;
    let metrics = release.metrics();
    let is_alerting = |line: &&str| line.starts_with("corriere_queue_unconsumed_messages{");
    assert_eq!(metrics.lines().filter(is_alerting).count(), 2, "{metrics}");
    let is_waiting = |line: &&str| line.contains(r#"subscription="audit",state="waiting""#);
    assert_eq!(metrics.lines().filter(is_waiting).count(), 3, "{metrics}");

    release
        .find_and_delete(&north, State::Waiting, "paid")
        .await;
    release.row(r#"client "south""#, [1, 0, 0]).await;
    let broker = release.app.broker().unwrap();
    broker.delete_subscription("south", "audit").await.unwrap();
    release.stop_without_backlog().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_largest_backlogs_get_rows_but_each_can_be_selected() {
    let builder = Application::without_config().listeners([]);
    let release = Release::start(builder).await;
    for tenant in 0..150 {
        release
            .send(&format!("tenant.{tenant:03}"), &["order"])
            .await;
    }
    release.send("tenant.149", &["order"]).await;

    let rows = release.abandoned().await;
    assert_eq!(rows.len(), 101);
    assert_eq!(rows[0].name, "queue://tenant.149");
    assert_eq!(counts(&rows[100]), [50, 0, 0]);
    release.expect_unconsumed(OTHERS, "", 50).await;

    let unlisted = release.app.service().queue("queue://tenant.148");
    let deleted = unlisted.messages(State::Waiting).delete().await.unwrap();
    assert_eq!(deleted.succeeded, 1);
    release.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_of_a_broker_with_remote_clients_are_left_to_its_own_console() {
    let shop = Shop::on_the_journal();
    leave_emails_behind(&shop).await;
    let with = |config| Release::start(shop.with(config).listeners([]));

    let release = with(LISTEN).await;
    let service = release.app.service();
    let [only] = &*service.queues().await.unwrap() else {
        panic!("expected only the advice");
    };
    assert!(only.advice.as_ref().unwrap().contains("`broker.admin`"));
    let waiting = service.queue("queue://emails").messages(State::Waiting);
    let error = waiting.list().await.unwrap_err();
    assert!(matches!(error, ServiceError::NotFound(_)), "{error}");
    release.stop().await;

    clean_up_emails(with("broker.admin = '127.0.0.1:0'").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn redactor_hides_the_secrets_of_a_backlog_without_a_listener() {
    let builder = Application::without_config().listeners([]);
    let builder = with_console(builder.bean(Redactor::fields(["iban"])));
    let app = builder.start().await.unwrap();
    let payment = serde_json::json!({ "order": 4711, "iban": "DE89370400" });
    let template = app.template().unwrap();
    template
        .convert_and_send_to("payments", &payment)
        .await
        .unwrap();

    let client = AdminClient::console(&app);
    let search = |text| {
        client.get(&format!(
            "messages/waiting?queue=queue://payments&search={text}"
        ))
    };
    let found = search("4711").to_string();
    assert!(
        found.contains("[redacted]") && !found.contains("DE89"),
        "{found}"
    );
    assert_eq!(search("DE89")["messages"], serde_json::json!([]));
    app.stop().await;
}
