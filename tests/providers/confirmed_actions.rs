//! Checks that an action does what was confirmed, wherever the messages wait.
//!
//! Each round draws conditions, counts their matches, lets more messages arrive, and acts on the
//! count. A plain filter over a list predicts the result. `CORRIERE_SEED` sets the random seed, and
//! `CORRIERE_CASES` the number of rounds.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Mutex};

use corriere::console::Redactor;
use corriere::prelude::*;
use corriere::service::{QueuedMessage, Selection, ServiceError, State};
use corriere_tests::admin_client::{AdminClient, with_console};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, with_timeout};
use corriere_tests::kafka::Kafka;
use corriere_tests::random::{Random, env_u64};
use serde_json::{Value, json};

use crate::peer::shared_postgres;

/// The first name is a part of the second.
const SHOPS: [&str; 2] = ["zoë-42", "zoë-420"];
/// As floating-point numbers, these are equal.
const ACCOUNTS: [u128; 2] = [1 << 70, (1 << 70) + 1];
const WORDS: [&str; 3] = ["acme", "invoice", "urgent"];
const CAUSES: [&str; 2] = ["timed out", "refused"];
const SECRETS: [&str; 2] = ["sesame", "swordfish"];
const BACKLOG: usize = 24;

/// A message, as the model knows it.
#[derive(Clone, Debug)]
struct Job {
    number: u64,
    /// The id under which an operator sees the job.
    id: String,
    group: Option<&'static str>,
    tenant: &'static str,
    customer: &'static str,
    account: u128,
    secret: &'static str,
    words: Vec<&'static str>,
    cause: &'static str,
    is_json: bool,
    replace_key: Option<u64>,
}

impl Job {
    fn payload(&self) -> String {
        let Self {
            number,
            customer,
            account,
            secret,
            words,
            ..
        } = self;
        let payload = format!(
            r#"{{"to": [{{"a/b": "{customer}"}}], "account": {account}, "secret": "{secret}",
                "words": {words:?}}}"#
        );
        match (self.is_json, number % 2) {
            (false, _) => payload + " and more",
            (true, 0) => payload.replace("ë-4", r"\u00eb-\u0034"),
            (true, _) => payload,
        }
    }
}

#[derive(Clone, Debug)]
enum Condition {
    Group(&'static str),
    Tenant(&'static str),
    Customer(&'static str),
    Account(u128),
    Secret(&'static str),
    Search(&'static str),
    Cause(&'static str),
    Ids(Vec<String>),
    Limit(u64),
}

impl Condition {
    /// The redactor masks the secret, and the whole of a payload that is not JSON.
    fn admits(&self, job: &Job, is_redacted: bool) -> bool {
        match self {
            Self::Group(group) => job.group == Some(group),
            Self::Tenant(tenant) => job.tenant == *tenant,
            Self::Customer(customer) => job.is_json && job.customer == *customer,
            Self::Account(account) => job.is_json && job.account == *account,
            Self::Secret(secret) => job.is_json && !is_redacted && job.secret == *secret,
            Self::Search(word) => (job.is_json || !is_redacted) && job.words.contains(word),
            Self::Cause(cause) => job.cause == *cause,
            Self::Ids(ids) => ids.contains(&job.id),
            Self::Limit(_) => true,
        }
    }

    fn limit(&self) -> Option<u64> {
        if let Self::Limit(limit) = self {
            Some(*limit)
        } else {
            None
        }
    }

    /// Returns the form for the console's `conditions`, if the condition is about the content.
    fn to_json(&self) -> Option<Value> {
        let field =
            |pointer, json: String| json!({ "field": { "pointer": pointer, "json": json } });
        Some(match self {
            Self::Group(group) => json!({ "group": group }),
            Self::Tenant(tenant) => json!({ "property": { "name": "tenant", "text": tenant } }),
            Self::Customer(customer) => field("/to/0/a~1b", json!(customer).to_string()),
            Self::Account(account) => field("/account", account.to_string()),
            Self::Secret(secret) => field("/secret", json!(secret).to_string()),
            Self::Search(word) => json!({ "search": word }),
            Self::Cause(_) | Self::Ids(_) | Self::Limit(_) => return None,
        })
    }
}

fn narrow(selection: Selection, conditions: &[Condition]) -> Selection {
    conditions
        .iter()
        .cloned()
        .fold(selection, |selection, condition| match condition {
            Condition::Group(group) => selection.group(group),
            Condition::Tenant(tenant) => selection.property("tenant", tenant),
            Condition::Customer(customer) => selection.field("/to/0/a~1b", customer),
            Condition::Account(account) => selection.field("/account", account),
            Condition::Secret(secret) => selection.field("/secret", secret),
            Condition::Search(word) => selection.search(word),
            Condition::Cause(cause) => selection.cause(cause),
            Condition::Ids(ids) => selection.ids(ids),
            Condition::Limit(limit) => selection.limit(limit),
        })
}

/// The plain filter that predicts every count and action.
fn filter(jobs: &[Job], conditions: &[Condition], is_redacted: bool) -> Vec<Job> {
    let limit = conditions
        .iter()
        .filter_map(Condition::limit)
        .min()
        .unwrap_or(u64::MAX);
    let is_admitted = |job: &&Job| conditions.iter().all(|it| it.admits(job, is_redacted));
    jobs.iter()
        .filter(is_admitted)
        .take(limit as usize)
        .cloned()
        .collect()
}

fn pick<T: Copy>(random: &mut Random, from: &[T]) -> T {
    *random.pick(from)
}

fn ids(jobs: &[Job]) -> Vec<String> {
    jobs.iter().map(|job| job.id.clone()).collect()
}

fn contains(jobs: &[Job], job: &Job) -> bool {
    jobs.iter().any(|other| other.number == job.number)
}

fn property(message: &Message, name: &str) -> String {
    message.properties().get(name).unwrap().to_string()
}

fn number_of(queued: &QueuedMessage) -> u64 {
    property(&queued.message, "number").parse().unwrap()
}

/// Returns a listener that leaves each new job in `state`. It succeeds when an operator runs it.
fn listener(state: State) -> ListenerDef {
    let seen = Arc::new(Mutex::new(HashSet::new()));
    let listener = ListenerDef::new("jobs", async move |message: Message| {
        let is_new = seen.lock().unwrap().insert(property(&message, "number"));
        anyhow::ensure!(
            !is_new || state == State::Scheduled,
            property(&message, "cause")
        );
        Ok(())
    });

    let listener = listener.set("concurrency", "2-2");
    match state {
        State::Waiting => listener.set("auto_start", "false"),
        State::Dead => listener.set("redelivery.maximum_redeliveries", "0"),
        _ => listener
            .set("redelivery.initial_delay", "10m")
            .set("redelivery.delay", "10m"),
    }
}

/// Where the messages wait.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Broker,
    Table,
    Memory,
}

struct Run {
    app: Application,
    queue: String,
    state: State,
    place: Place,
    random: Random,
    /// The jobs that should be in `state`.
    jobs: Vec<Job>,
    sent: u64,
}

impl Run {
    fn all(&self) -> Selection {
        self.app
            .service()
            .listener("jobs")
            .unwrap()
            .messages(self.state)
    }

    fn has_failures(&self) -> bool {
        matches!(self.state, State::Retrying | State::Dead)
    }

    fn draw_job(&mut self) -> Job {
        // A retry would hold back its group.
        let has_group = self.state != State::Retrying && self.random.one_in(3);
        // PostgreSQL lists a replaced message of a group until a worker reaches it.
        let stays_listed = has_group && self.state == State::Waiting && self.place == Place::Table;
        let has_key = !self.has_failures() && !stays_listed && !self.random.one_in(4);
        self.sent += 1;
        Job {
            number: self.sent,
            id: String::new(),
            group: has_group.then(|| pick(&mut self.random, &SHOPS)),
            tenant: pick(&mut self.random, &SHOPS),
            customer: pick(&mut self.random, &SHOPS),
            account: pick(&mut self.random, &ACCOUNTS),
            secret: pick(&mut self.random, &SECRETS),
            words: WORDS
                .into_iter()
                .filter(|_| !self.random.one_in(3))
                .collect(),
            cause: pick(&mut self.random, &CAUSES),
            is_json: !self.random.one_in(6),
            replace_key: has_key.then(|| self.random.below(8)),
        }
    }

    fn draw_conditions(&mut self, most: u64) -> Vec<Condition> {
        // The embedded broker stores no error with a retry.
        let lacks_causes = self.place == Place::Broker && self.state == State::Retrying;
        let kinds = if self.has_failures() && !lacks_causes {
            14
        } else {
            12
        };
        let random = &mut self.random;
        let draws = 0..random.between(0, most);
        Vec::from_iter(draws.map(|_| {
            match random.below(kinds) {
                0 => Condition::Group(pick(random, &SHOPS)),
                1 => Condition::Tenant(pick(random, &SHOPS)),
                2 => Condition::Customer(pick(random, &SHOPS)),
                3 => Condition::Account(pick(random, &ACCOUNTS)),
                4 => Condition::Secret(pick(random, &SECRETS)),
                5..8 => Condition::Search(pick(random, &WORDS)),
                8 => Condition::Ids(
                    ids(&self.jobs)
                        .into_iter()
                        .filter(|_| !random.one_in(3))
                        .collect(),
                ),
                9..12 => Condition::Limit(random.below(8)),
                _ => Condition::Cause(pick(random, &CAUSES)),
            }
        }))
    }

    async fn send(&mut self, count: usize) {
        let template = self.app.template().unwrap();
        for _ in 0..count {
            let job = self.draw_job();
            let mut send = template
                .to(&*self.queue)
                .property("number", job.number.to_string());
            send = send
                .property("tenant", job.tenant)
                .property("cause", job.cause);
            if let Some(group) = job.group {
                send = send.group(group);
            }
            if self.state == State::Scheduled {
                send = send.delay(secs(3_600));
            }
            if let Some(key) = job.replace_key {
                send = send.replace_key(key.to_string());
                self.jobs.retain(|other| other.replace_key != Some(key));
            }

            send.send(&Message::from_text(job.payload())).await.unwrap();
            self.jobs.push(job);
        }
        self.wait_for_jobs().await;
    }

    /// Waits until exactly the expected jobs are listed, and adopts their ids and their order.
    async fn wait_for_jobs(&mut self) {
        let expected = BTreeSet::from_iter(self.jobs.iter().map(|job| job.number));
        let is_in_place =
            |it: &QueuedMessage| it.instance.is_some() == (self.place == Place::Memory);
        let wait = async {
            loop {
                let listed = self.all().list().await.unwrap().messages;
                if BTreeSet::from_iter(listed.iter().map(number_of)) == expected
                    && listed.iter().all(is_in_place)
                {
                    return listed;
                }
                tokio::time::sleep(secs(1) / 50).await;
            }
        };
        let listed = with_timeout(&format!("the jobs {expected:?}"), Box::pin(wait)).await;

        self.jobs = Vec::from_iter(listed.into_iter().map(|queued| {
            let job = self
                .jobs
                .iter()
                .find(|job| job.number == number_of(&queued))
                .unwrap();
            Job {
                id: queued.id,
                ..job.clone()
            }
        }));
    }

    /// Lets more jobs arrive, and returns those of `counted` that they have not replaced.
    async fn send_after_count(&mut self, counted: &[Job]) -> Vec<Job> {
        self.send(5).await;
        self.jobs
            .iter()
            .filter(|job| contains(counted, job))
            .cloned()
            .collect()
    }

    /// Counts and acts through the Rust API. Returns the jobs that should be gone.
    async fn act_in_code(&mut self) -> Vec<Job> {
        let mut conditions = self.draw_conditions(3);
        let matches = filter(&self.jobs, &conditions, false);
        let selection = narrow(self.all(), &conditions);
        let listed = selection.list().await.unwrap().messages;
        let counted = selection.count().await.unwrap();
        assert_eq!(
            Vec::from_iter(listed.into_iter().map(|it| it.id)),
            ids(&matches),
            "{conditions:?}"
        );
        assert_eq!(counted.ids, Some(ids(&matches)), "{conditions:?}");
        assert!(counted.is_complete);

        // The action has further conditions, in another order, and the count is anywhere among
        // them.
        let remaining = self.send_after_count(&matches).await;
        conditions.extend(self.draw_conditions(2));
        self.random.shuffle(&mut conditions);
        let (before, after) =
            conditions.split_at(self.random.between(0, conditions.len() as u64) as usize);
        let selection = narrow(narrow(self.all(), before).only(counted), after);

        let action = match (self.state, self.random.one_in(4)) {
            (State::Dead, true) => selection.retry(),
            (State::Scheduled | State::Retrying, true) => selection.run_now(),
            _ => selection.delete(),
        };
        let touched = filter(&remaining, &conditions, false);
        assert_eq!(
            action.await.unwrap().succeeded,
            touched.len() as u64,
            "{before:?}, count, {after:?}"
        );
        touched
    }

    /// Counts and deletes through the console, which has a redactor.
    async fn delete_in_console(&mut self) -> Vec<Job> {
        let mut conditions = self.draw_conditions(4);
        conditions.retain(|it| it.to_json().is_some() || it.limit().is_some());
        let matches = filter(&self.jobs, &conditions, true);

        let console = AdminClient::console(&self.app);
        let path = format!("messages/{}", self.state);
        let list = Value::from_iter(conditions.iter().filter_map(Condition::to_json));
        let list = String::from_iter(list.to_string().bytes().map(|byte| format!("%{byte:02X}")));
        let limit = conditions
            .iter()
            .filter_map(Condition::limit)
            .min()
            .unwrap_or(1_000);
        let counted = console.get(&format!(
            "{path}/count?listener=jobs&conditions={list}&limit={limit}"
        ));
        assert_eq!(counted["ids"], json!(ids(&matches)), "{conditions:?}");

        let remaining = self.send_after_count(&matches).await;
        let request = json!({ "listener": "jobs", "ids": counted["ids"] });
        let (status, answer) = console.call(&format!("POST {path}/delete"), &request.to_string());
        if matches.len() == 1 && remaining.is_empty() {
            assert_eq!(status, 404, "{answer}");
            return remaining;
        }

        let mut action: Value = serde_json::from_str(&answer).unwrap();
        let wait = async {
            while action["is_running"] == true {
                tokio::time::sleep(secs(1) / 50).await;
                action = console.get(&format!("actions/{}", action["id"]));
            }
        };
        or_timeout(wait).await;
        assert_eq!(
            action["succeeded"],
            remaining.len(),
            "{conditions:?}: {action}"
        );
        remaining
    }
}

async fn actions_do_what_was_confirmed(config: &str, state: State, place: Place) {
    let seed = env_u64("CORRIERE_SEED").unwrap_or(1);
    let rounds = env_u64("CORRIERE_CASES").unwrap_or(16);
    println!("CORRIERE_SEED={seed} CORRIERE_CASES={rounds}");

    let queue = format!("confirmed-{state}-{place:?}");
    let listener = listener(state)
        .queue(&queue)
        .set("dead_letter_queue", "{destination}.failed");
    let builder = application_builder(config).listeners([listener]);
    let app = with_console(builder)
        .bean(Redactor::fields(["secret"]))
        .start()
        .await
        .unwrap();
    let random = Random::with_stream(seed, 10 * place as u64 + state as u64);
    let mut run = Run {
        app,
        queue,
        state,
        place,
        random,
        jobs: Vec::new(),
        sent: 0,
    };

    for round in 0..rounds {
        run.send(BACKLOG.saturating_sub(run.jobs.len())).await;
        let touched = if round % 4 == 0 {
            Box::pin(run.delete_in_console()).await
        } else {
            Box::pin(run.act_in_code()).await
        };
        run.jobs.retain(|job| !contains(&touched, job));
    }
    run.wait_for_jobs().await;
    run.app.stop().await;
}

async fn on_the_included_broker(state: State) {
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "[broker]\nname = 'selections-{state}'\ndata_directory = '{}'",
        directory.path().display()
    );
    Box::pin(actions_do_what_was_confirmed(&config, state, Place::Broker)).await;
}

async fn on_postgres(state: State) {
    let url = shared_postgres().create(&format!("confirmed_{state}"));
    let config = format!("connection_factories.default.url = '{url}'");
    Box::pin(actions_do_what_was_confirmed(&config, state, Place::Table)).await;
}

async fn on_kafka(data_source: &str, state: State, place: Place) {
    let url = Kafka::shared().url_for(corriere_core::ConnectionId::unique().as_str());
    let directory = tempfile::tempdir().unwrap();
    let config = format!(
        "connection_factories.default.url = '{url}'\n[data_sources.db]\nurl = 'sqlite:{}/db'\n{data_source}",
        directory.path().display()
    );
    Box::pin(actions_do_what_was_confirmed(&config, state, place)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_messages_on_the_included_broker() {
    on_the_included_broker(State::Waiting).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduled_messages_on_the_included_broker() {
    on_the_included_broker(State::Scheduled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retrying_messages_on_the_included_broker() {
    on_the_included_broker(State::Retrying).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_messages_on_the_included_broker() {
    on_the_included_broker(State::Dead).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn waiting_messages_on_postgres() {
    on_postgres(State::Waiting).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn scheduled_messages_on_postgres() {
    on_postgres(State::Scheduled).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn retrying_messages_on_postgres() {
    on_postgres(State::Retrying).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn dead_messages_on_postgres() {
    on_postgres(State::Dead).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn stored_retries() {
    on_kafka("store_retries = true", State::Retrying, Place::Table).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn retries_in_memory() {
    on_kafka("store_retries = false", State::Retrying, Place::Memory).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and Kafka; run `cargo xtask interop`"]
async fn dead_letters_collected_in_a_data_source() {
    on_kafka("collect_dead_letters = true", State::Dead, Place::Table).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn condition_that_cannot_be_applied_is_rejected() {
    let builder = application_builder("broker.name = 'rejected-selections'");
    let app = builder
        .listeners([listener(State::Dead).queue("jobs")])
        .start()
        .await
        .unwrap();
    let dead = || {
        app.service()
            .listener("jobs")
            .unwrap()
            .messages(State::Dead)
    };

    for selection in [
        dead().field("customer", 42),
        dead().field("/~2", 42),
        dead().field("/a", [42]),
    ] {
        let error = selection.delete().await.unwrap_err();
        assert!(matches!(error, ServiceError::Invalid(_)), "{error}");
    }
    let error = dead().group("shop-42").causes().await.unwrap_err();
    assert!(matches!(error, ServiceError::Refused(_)), "{error}");
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn postgres_finds_an_exact_value_without_sending_the_backlog() {
    let url = shared_postgres().create("confirmed_backlog");
    let builder = application_builder(&format!("connection_factories.default.url = '{url}'"));
    let app = builder
        .listeners([listener(State::Waiting).queue("jobs")])
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap();

    // These are more bytes than one page reads.
    for _ in 0..20 {
        template
            .to("jobs")
            .send(&Message::from_text("x".repeat(500_000)))
            .await
            .unwrap();
    }
    for shop in ["shop-420", "shop-42"] {
        template
            .to("jobs")
            .group(shop)
            .convert_and_send(&json!({ "shop": shop }))
            .await
            .unwrap();
    }

    let waiting = || {
        app.service()
            .listener("jobs")
            .unwrap()
            .messages(State::Waiting)
    };
    for selection in [
        waiting().field("/shop", "shop-42"),
        waiting().group("shop-42"),
    ] {
        let page = selection.list().await.unwrap();
        assert_eq!((page.messages.len(), page.examined), (1, 22));
    }
    app.stop().await;
}
