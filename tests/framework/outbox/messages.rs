//! Tests the API for the messages in a service's queues, and the figures for its alerts.

use corriere::messages::{Messages, MessagesError, QueueSummary, QueuedMessage, State};
use corriere::prelude::*;
use corriere_tests::client_helpers::{or_timeout, wait_until, with_timeout};
use corriere_tests::databases::Database;
use corriere_tests::{free_port, http_client};

use super::brokers::with_database_url;
use super::recipes::{on_failed_report, on_report};

const HOOKS: &str = "queue://hooks";

fn hooks() -> ListenerDef {
    async fn call(text: String) -> anyhow::Result<()> {
        anyhow::ensure!(!text.starts_with("down"), "gateway returned 503");
        Ok(())
    }
    ListenerDef::new("hooks", call).queue("hooks").set("concurrency", "2-2")
}

async fn summary(messages: &Messages, name: &str) -> Option<QueueSummary> {
    messages.queues().await.unwrap().into_iter().find(|queue| queue.name == name)
}

/// Waits for the numbers of waiting, scheduled, retrying and running messages.
async fn wait_for_counts(messages: &Messages, name: &str, expected: [u64; 4]) {
    let counts = |queue: QueueSummary| State::ALL.map(|state| queue.count(state).unwrap().messages);
    let wait = async {
        while summary(messages, name).await.map(counts) != Some(expected) {
            tokio::time::sleep(secs(1) / 10).await;
        }
    };
    with_timeout(&format!("`{name}` to have {expected:?}"), Box::pin(wait)).await;
}

async fn find(messages: &Messages, state: State, search: &str) -> QueuedMessage {
    let mut page = messages.list(HOOKS, state, Some(search), None, 10).await.unwrap();
    assert_eq!((page.messages.len(), page.next), (1, None), "{search}");
    page.messages.remove(0)
}

/// Sends three messages and a reminder to a stopped listener, and deletes one of each.
async fn search_page_and_delete(app: &Application) {
    let (template, messages) = (app.template().unwrap(), app.messages());
    let id = template.to("hooks").convert_and_send("order 1").await.unwrap();
    template.to("hooks").group("ada").convert_and_send("order 4711").await.unwrap();
    template.to("hooks").convert_and_send("order 3").await.unwrap();
    template.to("hooks").delay(secs(3_600)).convert_and_send("remind 4711").await.unwrap();

    let first = messages.list(HOOKS, State::Waiting, None, None, 2).await.unwrap();
    let second = messages.list(HOOKS, State::Waiting, None, first.next.as_deref(), 2).await.unwrap();
    assert_eq!((first.examined, second.messages.len(), second.next), (2, 1, None));
    assert_eq!(find(&messages, State::Waiting, &id.to_string()).await.id, first.messages[0].id);
    assert_eq!(find(&messages, State::Waiting, "ada").await.id, first.messages[1].id);
    for state in [State::Waiting, State::Scheduled] {
        let found = find(&messages, state, "4711").await;
        assert_eq!(found.due_at.is_some(), state == State::Scheduled);
        messages.delete(HOOKS, state, &found.id).await.unwrap();
        let error = messages.get(HOOKS, state, &found.id).await.unwrap_err();
        assert!(matches!(error, MessagesError::UnknownMessage { .. }), "{error}");
    }
    assert_eq!(messages.list(HOOKS, State::Waiting, None, None, 10).await.unwrap().examined, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn broker_offers_what_it_can_browse_and_refuses_the_rest() {
    let builder = Application::without_config().listeners(hooks().set("auto_start", "false"));
    let app = builder.set("broker.name", "browsed-messages").start().await.unwrap();
    or_timeout(Box::pin(search_page_and_delete(&app))).await;
    assert_eq!(summary(&app.messages(), HOOKS).await.unwrap().count(State::Retrying), None);
    let error = app.messages().purge(HOOKS, State::Waiting).await.unwrap_err();
    assert!(matches!(error, MessagesError::Refused { .. }), "{error}");
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
async fn messages_in_postgres_are_counted_and_changed_by_their_state() {
    let database = Database::postgres();
    Box::pin(purge_leaves_the_reminders(&database)).await;
    Box::pin(retries_and_dead_letters_are_shown_after_a_restart(&database)).await;
    Box::pin(single_worker_stops_waiting_for_a_changed_retry(&database.create("ordered"))).await;
    Box::pin(fan_out_finishes_once(&database)).await;
    watcher_does_not_wait_for_a_large_count(&database);
}

async fn purge_leaves_the_reminders(database: &Database) {
    let builder = with_database_url(&database.url()).add_listener(hooks().set("auto_start", "false"));
    let app = builder.start().await.unwrap();
    let (template, messages) = (app.template().unwrap(), app.messages());
    Box::pin(search_page_and_delete(&app)).await;
    template.to("hooks").delay(secs(3_600)).convert_and_send("reminder").await.unwrap();
    assert_eq!(messages.purge(HOOKS, State::Waiting).await, Ok(2));
    wait_for_counts(&messages, HOOKS, [0, 1, 0, 0]).await;

    // No consumer is there to end the delay.
    let demand = || database.execute("corriere", "SELECT corriere_queues.queue_demand('hooks')");
    assert_eq!(demand(), "0");
    let reminder = find(&messages, State::Scheduled, "reminder").await;
    messages.run_now(HOOKS, State::Scheduled, &reminder.id).await.unwrap();
    wait_for_counts(&messages, HOOKS, [1, 0, 0, 0]).await;
    assert_eq!(demand(), "1");
    assert_eq!(database.execute("corriere", "SELECT state FROM corriere_queues.messages"), "ready");
    app.stop().await;
}

async fn retries_and_dead_letters_are_shown_after_a_restart(database: &Database) {
    let url = &database.create("retries");
    let listener =
        || hooks().set("redelivery.initial_delay", "10m").set("redelivery.maximum_redeliveries", "1");
    let removed = ListenerDef::new("audit", async |_: String| {}).topic("events");
    let removed = removed.set("subscription", "audit").set("shared", "true");
    let app = with_database_url(url).add_listener(listener()).add_listener(removed).start().await.unwrap();
    for (group, text) in [("a", "down a"), ("a", "follower"), ("b", "down b"), ("c", "down c")] {
        app.template().unwrap().to("hooks").group(group).convert_and_send(text).await.unwrap();
    }
    wait_for_counts(&app.messages(), HOOKS, [1, 0, 3, 0]).await;
    app.stop().await;

    let address = format!("127.0.0.1:{}", free_port());
    let builder = with_database_url(url).add_listener(listener()).set("management.listen", address.as_str());
    let app = builder.start().await.unwrap();
    let messages = app.messages();
    app.template().unwrap().to("topic://events").convert_and_send("unseen").await.unwrap();
    let (a, b) =
        (find(&messages, State::Retrying, "down a").await, find(&messages, State::Retrying, "down b").await);
    assert!(a.attempts == 1 && a.last_error.as_ref().unwrap().contains("503"), "{a:?}");
    messages.delete(HOOKS, State::Retrying, &a.id).await.unwrap();
    messages.run_now(HOOKS, State::Retrying, &b.id).await.unwrap();
    wait_for_counts(&messages, HOOKS, [0, 0, 1, 0]).await;
    app.service().pause("hooks").await.unwrap();
    for sample in [
        r#"corriere_listener_held{listener="hooks",reason="paused"} 1"#,
        r#"corriere_processed_messages_total{listener="hooks",outcome="dead_lettered"} 1"#,
        r#"corriere_queue_messages{destination="queue://hooks",subscription="",state="retrying"} 1"#,
        r#"corriere_queue_messages{destination="queue://DLQ.hooks",subscription="",state="dead"} 1"#,
        r#"corriere_queue_unconsumed_messages{destination="topic://events",subscription="audit"} 1"#,
    ] {
        with_timeout(sample, async {
            while !http_client::get(&address, "/metrics").1.contains(sample) {
                tokio::time::sleep(secs(1) / 4).await;
            }
        })
        .await;
    }
    let attempts = "SELECT attempts FROM corriere_queues.messages WHERE queue = 'DLQ.hooks'";
    assert_eq!(database.execute("retries", attempts), "2");
    app.stop().await;
}

async fn single_worker_stops_waiting_for_a_changed_retry(url: &str) {
    let listener =
        hooks().set("concurrency", "1").set("redelivery.initial_delay", "10m").set("redelivery.delay", "10m");
    let listener = listener.set("stall_threshold", "1s");
    let app = with_database_url(url).add_listener(listener).start().await.unwrap();
    let (template, messages) = (app.template().unwrap(), app.messages());
    template.to("hooks").convert_and_send_batch(&["down first", "down second", "third"]).await.unwrap();
    wait_for_counts(&messages, HOOKS, [2, 0, 1, 0]).await;
    let second = find(&messages, State::Waiting, "second").await;
    messages.delete(HOOKS, State::Waiting, &second.id).await.unwrap();

    let first = find(&messages, State::Retrying, "first").await;
    messages.run_now(HOOKS, State::Retrying, &first.id).await.unwrap();
    or_timeout(async {
        while !messages.get(HOOKS, State::Retrying, &first.id).await.is_ok_and(|it| it.attempts == 2) {
            tokio::time::sleep(secs(1) / 10).await;
        }
    })
    .await;
    wait_for_counts(&messages, HOOKS, [1, 0, 1, 0]).await;
    messages.delete(HOOKS, State::Retrying, &first.id).await.unwrap();
    wait_for_counts(&messages, HOOKS, [0, 0, 0, 0]).await;
    let status = || app.listener_registry().get("hooks").unwrap().status();
    assert_eq!(status().failed, 2, "a deleted message has run");

    // No message follows this one.
    template.to("hooks").convert_and_send("down last").await.unwrap();
    wait_for_counts(&messages, HOOKS, [0, 0, 1, 0]).await;
    wait_until("the worker is held up", || status().hold.is_some_and(|hold| hold.is_fault)).await;
    assert_eq!(messages.purge(HOOKS, State::Retrying).await, Ok(1));
    wait_until("the worker is no longer held up", || status().hold.is_none()).await;
    app.stop().await;
}

/// No application is running, which would count in the background.
fn watcher_does_not_wait_for_a_large_count(database: &Database) {
    let sql = |sql: &str| database.execute("ordered", sql);
    let count = |is_watching: bool| {
        sql(&format!(
            "SELECT counts, is_complete FROM corriere_queues.queue_overview('{{}}', {is_watching}) WHERE queue = '{HOOKS}'"
        ))
    };
    sql(&format!(
        "INSERT INTO corriere_queues.queue_messages (queue, state, priority, headers, body) \
         SELECT '{HOOKS}', 'ready', 4, '{{}}', '' FROM generate_series(1, 10500); DELETE FROM corriere_queues.queue_census"
    ));
    assert_eq!([true, false, true].map(count), ["{10000}|f", "{10500}|t", "{10500}|t"]);
}

async fn fan_out_finishes_once(database: &Database) {
    let guide = include_str!("../../../docs/guide/waiting-messages.md");
    assert!(guide.contains(&include_str!("recipes.rs").replace("pub(crate) ", "")));
    let sql = |sql: &str| database.execute("corriere", sql);
    sql("SET ROLE corriere; CREATE TABLE batches AS SELECT 7::bigint AS id, 10::bigint AS remaining; \
         CREATE TABLE jobs AS SELECT id::bigint, 7::bigint AS batch, 'queued' AS status, '' AS result \
         FROM generate_series(0, 9) AS id; SELECT corriere_queues.send('reports', to_json(id)) FROM jobs");
    let listeners = [on_report::DEF.set("redelivery.maximum_redeliveries", "0"), on_failed_report::DEF];
    let app = with_database_url(&database.url()).listeners(listeners).start().await.unwrap();
    wait_for_counts(&app.messages(), "queue://finished-batches", [1, 0, 0, 0]).await;
    assert_eq!(sql("SELECT status, count(*) FROM jobs GROUP BY 1 ORDER BY 1"), "done|9\nfailed|1");
    app.stop().await;
}
