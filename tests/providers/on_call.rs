//! Resolves the incidents under "On call" in `console.md`, on the journal and on PostgreSQL.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use corriere::prelude::*;
use corriere::service::{ListenerHandle, QueuedMessage, Selection, ServiceError, State};
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{wait_until, with_timeout};
use tempfile::TempDir;

use crate::peer::shared_postgres;

#[derive(Clone, Copy, PartialEq)]
enum Broker {
    Journal,
    Postgres,
}

#[derive(Default)]
struct MailServer {
    is_repaired: AtomicBool,
    accepted: Mutex<Vec<String>>,
}

async fn mail(text: String, server: Bean<Arc<MailServer>>) -> Result<(), ListenerError> {
    if !server.is_repaired.load(Ordering::SeqCst) {
        match text.as_str() {
            "bad" => return Err(ListenerError::retry_after(secs(3_600), "refused")),
            "later" => return Err(ListenerError::postpone(secs(3_600), "not yet")),
            "dead" => return Err(ListenerError::dead_letter("no connection")),
            _ => {}
        }
    }
    server.accepted.lock().unwrap().push(text.clone());
    if text == "stuck" {
        std::future::pending::<()>().await;
    }
    Ok(())
}

fn with_workers(range: &'static str) -> [ListenerDef; 1] {
    [ListenerDef::new("mail", mail)
        .queue("mail")
        .set("concurrency", range)]
}

struct Shop {
    app: Application,
    server: Arc<MailServer>,
    _directory: TempDir,
}

impl Shop {
    async fn start<const N: usize>(broker: Broker, listeners: [ListenerDef; N]) -> Self {
        let directory = tempfile::Builder::new()
            .prefix("on-call")
            .tempdir()
            .unwrap();
        let config = match broker {
            Broker::Journal => format!(
                "[broker]\nname = '{}'\ndata_directory = '{}'",
                directory.path().file_name().unwrap().display(),
                directory.path().display()
            ),
            Broker::Postgres => {
                format!(
                    "data_sources.shop.url = '{}'",
                    shared_postgres().create_unique()
                )
            }
        };
        let server = Arc::<MailServer>::default();
        let builder = application_builder(&config).listeners(listeners);
        Self {
            app: builder.bean(Arc::clone(&server)).start().await.unwrap(),
            server,
            _directory: directory,
        }
    }

    fn listener(&self) -> ListenerHandle {
        self.app.service().listener("mail").unwrap()
    }

    fn messages(&self, state: State) -> Selection {
        self.listener().messages(state)
    }

    async fn send(&self, group: Option<&str>, texts: &[&str]) {
        let template = self.app.template().unwrap();
        for text in texts {
            let mut send = template.to("mail");
            if let Some(group) = group {
                send = send.group(group);
            }
            send.convert_and_send(text).await.unwrap();
        }
    }

    fn hold(&self) -> Option<String> {
        let container = self.app.listener_registry().get("mail").unwrap();
        container.status().hold.map(|hold| hold.description)
    }

    async fn pause(&self) {
        self.listener().pause_as("ada").await.unwrap();
        let container = self.app.listener_registry().get("mail").unwrap();
        wait_until("the workers have left", || {
            container.status().subscribed == 0
        })
        .await;
    }

    fn repair(&self) {
        self.server.is_repaired.store(true, Ordering::SeqCst);
    }

    async fn expect_accepted(&self, expected: &[&str]) {
        let accepted = || self.server.accepted.lock().unwrap().clone();
        wait_until("the e-mails go out", || accepted().len() >= expected.len()).await;
        assert_eq!(accepted(), expected);
    }

    /// Waits for the number of retries, and the number of those that are due.
    async fn expect_retry_counts(&self, expected: (u64, u64)) {
        let wait = async {
            loop {
                let queues = self.app.service().queues().await.unwrap();
                let queue = queues.iter().find(|it| it.listeners == ["mail"]).unwrap();
                let count = queue.count(State::Retrying).unwrap();
                if (count.messages, count.due) == expected {
                    return;
                }
                tokio::time::sleep(secs(1) / 20).await;
            }
        };
        with_timeout(&format!("the counts {expected:?}"), Box::pin(wait)).await;
    }
}

async fn wait_for_listed(selection: Selection, count: usize) -> Vec<QueuedMessage> {
    let wait = async {
        loop {
            let listed = selection.list().await.unwrap().messages;
            if listed.len() == count {
                return listed;
            }
            tokio::time::sleep(secs(1) / 20).await;
        }
    };
    with_timeout(&format!("{count} listed messages"), Box::pin(wait)).await
}

async fn delete(selection: Selection) -> u64 {
    selection.delete().await.unwrap().succeeded
}

async fn system_is_down_and_its_queue_does_not_move(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("1-1")).await;
    shop.send(None, &["dead"]).await;
    wait_for_listed(shop.messages(State::Dead), 1).await;
    shop.pause().await;
    shop.send(None, &["next"]).await;
    wait_until("the hold names its author", || {
        shop.hold().is_some_and(|it| it.contains("ada"))
    })
    .await;

    shop.repair();
    shop.listener().resume().await.unwrap();
    shop.expect_accepted(&["next"]).await;
    let letters = wait_for_listed(shop.messages(State::Dead), 1).await;
    let cause = letters[0].last_error.clone().unwrap();
    shop.messages(State::Dead)
        .cause(cause)
        .retry()
        .await
        .unwrap();
    shop.expect_accepted(&["next", "dead"]).await;
    shop
}

async fn job_has_been_failing_for_hours(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("1-1")).await;
    shop.send(None, &["bad", "next"]).await;
    let retry = wait_for_listed(shop.messages(State::Retrying), 1)
        .await
        .remove(0);
    assert_eq!(retry.attempts, Some(1));
    assert!(retry.due_at.unwrap().since(retry.enqueued_at.unwrap()) > secs(3_000));
    shop.expect_retry_counts((1, 0)).await;

    // The embedded broker stores no error.
    let by_cause = shop
        .messages(State::Retrying)
        .cause("refused")
        .count()
        .await;
    match broker {
        Broker::Journal => assert!(matches!(by_cause, Err(ServiceError::Refused(_)))),
        Broker::Postgres => assert_eq!(by_cause.unwrap().messages, 1),
    }

    shop.repair();
    shop.messages(State::Retrying).run_now().await.unwrap();
    shop.expect_accepted(&["bad", "next"]).await;
    shop
}

async fn worker_is_stuck(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("1-1")).await;
    let template = shop.app.template().unwrap();
    let id = template.convert_and_send_to("mail", "stuck").await.unwrap();
    shop.expect_accepted(&["stuck"]).await;
    assert_eq!(delete(shop.messages(State::Waiting)).await, 0);

    shop.listener().cancel(&id.to_string()).await.unwrap();
    wait_for_listed(shop.messages(State::Dead), 1).await;
    shop
}

async fn one_message_holds_up_the_others(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("1-1")).await;
    shop.send(None, &["bad", "a", "b", "c"]).await;
    let retry = wait_for_listed(shop.messages(State::Retrying), 1)
        .await
        .remove(0);
    assert_eq!(
        delete(shop.messages(State::Retrying).ids([retry.id])).await,
        1
    );
    shop.expect_accepted(&["a", "b", "c"]).await;
    shop
}

async fn deleting_the_only_message_ends_its_hold(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("1-1")).await;
    shop.send(None, &["bad"]).await;
    wait_for_listed(shop.messages(State::Retrying), 1).await;
    wait_until("the listener is held", || shop.hold().is_some()).await;
    assert_eq!(delete(shop.messages(State::Retrying)).await, 1);
    wait_until("the hold has ended", || shop.hold().is_none()).await;
    shop
}

async fn message_waits_behind_the_retry_of_its_group(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("2-2")).await;
    shop.send(Some("shop-42"), &["bad", "unwanted", "wanted"])
        .await;
    wait_for_listed(shop.messages(State::Retrying), 1).await;
    wait_for_listed(shop.messages(State::Waiting), 2).await;
    assert_eq!(
        delete(shop.messages(State::Waiting).search("unwanted")).await,
        1
    );
    assert_eq!(delete(shop.messages(State::Retrying)).await, 1);
    shop.expect_accepted(&["wanted"]).await;
    shop
}

async fn flood_is_deleted_while_retries_are_due_during_a_pause(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("2-2")).await;
    shop.send(None, &["bad", "later"]).await;
    wait_for_listed(shop.messages(State::Retrying), 2).await;
    shop.pause().await;
    shop.messages(State::Retrying).run_now().await.unwrap();
    shop.expect_retry_counts((2, 2)).await;

    shop.send(Some("shop-42"), &["flood"; 3]).await;
    shop.send(Some("shop-420"), &["flood"; 5]).await;
    assert_eq!(
        delete(shop.messages(State::Waiting).group("shop-42")).await,
        3
    );
    assert_eq!(delete(shop.messages(State::Waiting)).await, 5);
    assert_eq!(
        delete(shop.messages(State::Retrying).search("bad")).await,
        1
    );

    shop.repair();
    shop.listener().resume().await.unwrap();
    shop.expect_accepted(&["later"]).await;
    shop
}

async fn order_is_found_and_its_reminder_is_deleted(broker: Broker) -> Shop {
    let shop = Shop::start(broker, with_workers("1-1")).await;
    let template = shop.app.template().unwrap();
    let order = || template.to("mail").correlation_id("order-4711");
    order().convert_and_send("bad").await.unwrap();
    order()
        .delay(secs(3_600))
        .convert_and_send("reminder")
        .await
        .unwrap();
    wait_for_listed(shop.messages(State::Retrying).search("order-4711"), 1).await;
    assert_eq!(
        delete(shop.messages(State::Scheduled).search("order-4711")).await,
        1
    );
    shop
}

async fn retry_is_deleted_in_only_one_subscription(broker: Broker) -> Shop {
    let listeners = ["mail", "archive"].map(|name| {
        let listener = ListenerDef::new(name, mail).topic("events");
        listener.set("subscription", name).set("shared", "true")
    });
    let shop = Shop::start(broker, listeners).await;
    let template = shop.app.template().unwrap();
    template
        .convert_and_send_to("topic://events", "bad")
        .await
        .unwrap();
    let archive = shop.app.service().listener("archive").unwrap();
    wait_for_listed(archive.messages(State::Retrying), 1).await;
    wait_for_listed(shop.messages(State::Retrying), 1).await;

    assert_eq!(delete(archive.messages(State::Retrying)).await, 1);
    shop.repair();
    shop.messages(State::Retrying).run_now().await.unwrap();
    shop.expect_accepted(&["bad"]).await;
    shop
}

macro_rules! on_both_brokers {
    ($($incident:ident),* $(,)?) => {$(
        mod $incident {
            use super::Broker;

            #[tokio::test(flavor = "multi_thread")]
            async fn on_the_journal() {
                Box::pin(super::$incident(Broker::Journal)).await.app.stop().await;
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
            async fn on_postgres() {
                Box::pin(super::$incident(Broker::Postgres)).await.app.stop().await;
            }
        }
    )*};
}

on_both_brokers!(
    system_is_down_and_its_queue_does_not_move,
    job_has_been_failing_for_hours,
    worker_is_stuck,
    one_message_holds_up_the_others,
    deleting_the_only_message_ends_its_hold,
    message_waits_behind_the_retry_of_its_group,
    flood_is_deleted_while_retries_are_due_during_a_pause,
    order_is_found_and_its_reminder_is_deleted,
    retry_is_deleted_in_only_one_subscription,
);

/// PostgreSQL has no selectors on queues.
#[tokio::test(flavor = "multi_thread")]
async fn listener_acts_only_on_the_retries_that_its_selector_takes() {
    let listeners = [
        ("mail", "JMSXGroupID = 'eu'"),
        ("other", "JMSXGroupID = 'us'"),
    ]
    .map(|(id, selector)| {
        ListenerDef::new(id, mail)
            .queue("mail")
            .set("selector", selector)
    });
    let shop = Shop::start(Broker::Journal, listeners).await;
    shop.send(Some("eu"), &["bad", "eu"]).await;
    shop.send(Some("us"), &["bad", "us"]).await;
    shop.expect_retry_counts((2, 0)).await;

    let other = shop.app.service().listener("other").unwrap();
    let foreign = wait_for_listed(other.messages(State::Retrying), 1)
        .await
        .remove(0);
    let refusal = shop
        .messages(State::Retrying)
        .ids([foreign.id])
        .delete()
        .await;
    assert!(matches!(refusal, Err(ServiceError::NotFound(_))));
    assert_eq!(delete(shop.messages(State::Retrying)).await, 1);
    shop.expect_accepted(&["eu"]).await;
    shop.expect_retry_counts((1, 0)).await;
    shop.app.stop().await;
}

#[corriere::test]
async fn actions_in_a_test_app_survive_a_crash(app: TestApp) {
    let server = Arc::<MailServer>::default();
    let app = app
        .listeners(with_workers("2-2"))
        .bean(Arc::clone(&server))
        .start()
        .await;
    let listener = |app: &Application| app.service().listener("mail").unwrap();
    for text in ["bad", "bad", "later"] {
        app.send("mail", text).await;
    }
    app.idle().await;

    let app = app.crash().await;
    listener(app.application()).pause().await.unwrap();
    app.idle().await;
    let retries = listener(app.application()).messages(State::Retrying);
    assert_eq!(delete(retries.clone().search("bad").limit(1)).await, 1);
    assert_eq!(retries.run_now().await.unwrap().succeeded, 2);

    server.is_repaired.store(true, Ordering::SeqCst);
    let app = app.crash().await;
    listener(app.application()).resume().await.unwrap();
    app.idle().await;
    let mut accepted = server.accepted.lock().unwrap().clone();
    accepted.sort();
    assert_eq!(accepted, ["bad", "later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_message_is_selected_by_its_jms_id() {
    let shop = Shop::start(Broker::Journal, with_workers("1-1")).await;
    shop.pause().await;
    let template = shop.app.template().unwrap();
    let ids = template
        .to("mail")
        .convert_and_send_batch(&["a", "b", "c", "d"]);
    let ids = Vec::from_iter(ids.await.unwrap().iter().map(ToString::to_string));

    let waiting = || shop.messages(State::Waiting);
    let found = waiting().get(&ids[1]).await.unwrap();
    assert_eq!(
        found.message.headers().jms_message_id().as_ref(),
        Some(&ids[1])
    );
    let listed = wait_for_listed(waiting(), 4).await;
    let mixed = || waiting().ids([&ids[1], &listed[2].id]);
    assert_eq!(mixed().count().await.unwrap().messages, 2);
    assert_eq!(delete(mixed()).await, 2);
    let error = waiting().ids([&ids[1]]).delete().await.unwrap_err();
    assert!(matches!(error, ServiceError::NotFound(_)), "{error}");

    shop.listener().resume().await.unwrap();
    shop.expect_accepted(&["a", "d"]).await;
    shop.app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_on_a_server_pages_through_scheduled_messages_and_deletes_a_flood() {
    let config = "broker = { name = 'on-call-many', listen = ['tcp://127.0.0.1:0'] }";
    let server = application_builder(config).listeners([]);
    let server = server.start().await.unwrap();
    let app = Application::without_config()
        .url(server.listen_urls()[0].as_str())
        .listeners(with_workers("1-1").map(|it| it.set("auto_start", "false")))
        .bean(Arc::<MailServer>::default());
    let app = app.start().await.unwrap();
    let template = app.template().unwrap();
    let mail = app.service().listener("mail").unwrap();

    // Each message is due before the previous one, so sorting a page would shift the later pages.
    let mut sent = Vec::new();
    for hours in (1..=5).rev() {
        let send = template.to("mail").delay(secs(3_600 * hours));
        sent.push(send.convert_and_send("later").await.unwrap().to_string());
    }
    let pages = mail.messages(State::Scheduled).limit(2);
    let mut page = pages.list().await.unwrap();
    let mut listed = page.messages.clone();
    while let Some(cursor) = page.next {
        assert!(listed.len() < sent.len(), "the pages do not end");
        page = pages.list_after(&cursor).await.unwrap();
        listed.extend(page.messages.clone());
    }
    assert_eq!(Vec::from_iter(listed.into_iter().map(|it| it.id)), sent);

    let texts = Vec::from_iter(["flood", "flood", "order"].into_iter().cycle().take(3_000));
    let send = template.to("mail");
    send.convert_and_send_batch(&texts).await.unwrap();
    let waiting = || mail.messages(State::Waiting);
    assert_eq!(delete(waiting().search("flood")).await, 2_000);
    assert_eq!(waiting().count().await.unwrap().messages, 1_000);
    app.stop().await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_on_a_server_refuses_to_change_its_retries_and_says_why() {
    let config = "broker = { name = 'on-call-server', listen = ['tcp://127.0.0.1:0'] }";
    let server = application_builder(config).listeners([]);
    let server = server.start().await.unwrap();
    let directory = tempfile::tempdir().unwrap();
    let database = format!(
        "data_sources.a = {{ url = 'sqlite:{}/a.db', store_retries = true }}",
        directory.path().display()
    );

    for data_source in ["", &database] {
        let app = application_builder(data_source)
            .set(
                "connection_factories.default.url",
                server.listen_urls()[0].as_str(),
            )
            .listeners(with_workers("2-2"))
            .bean(Arc::<MailServer>::default());
        let app = app.start().await.unwrap();
        let template = app.template().unwrap();
        template.convert_and_send_to("mail", "bad").await.unwrap();
        let container = app.listener_registry().get("mail").unwrap();
        wait_until("it has failed", || container.status().failed == 1).await;

        let mail = app.service().listener("mail").unwrap();
        let retries = || mail.messages(State::Retrying);
        for result in [retries().run_now().await, retries().delete().await] {
            assert!(
                matches!(result, Err(ServiceError::Refused(_))),
                "{result:?}"
            );
        }
        if data_source.is_empty() {
            let retry = wait_for_listed(mail.messages(State::Waiting), 1).await;
            let deletion = mail.messages(State::Waiting).ids([&retry[0].id]).delete();
            let refusal = deletion.await.unwrap_err().to_string();
            assert!(refusal.contains("`: it waits for a retry"), "{refusal}");
        }
        app.stop().await;
    }
    server.stop().await;
}

#[corriere::test]
async fn test_app_over_tcp_deletes_a_retry(app: TestApp) {
    let server = Arc::<MailServer>::default();
    let app = app.over_tcp().listeners(with_workers("1-1"));
    let app = app.bean(Arc::clone(&server)).start().await;
    for text in ["bad", "next"] {
        app.send("mail", text).await;
    }
    app.idle().await;

    let listener = app.application().service().listener("mail").unwrap();
    assert_eq!(delete(listener.messages(State::Retrying)).await, 1);
    app.idle().await;
    assert_eq!(*server.accepted.lock().unwrap(), ["next"]);
}

#[corriere::test]
async fn test_app_refuses_to_delete_what_its_provider_cannot_browse(app: TestApp) {
    let app = app.provider("kafka").listeners(with_workers("1-1"));
    let app = app.bean(Arc::<MailServer>::default()).start().await;
    for text in ["bad", "next"] {
        app.send("mail", text).await;
    }
    app.idle().await;

    let listener = app.application().service().listener("mail").unwrap();
    let refusal = listener
        .messages(State::Waiting)
        .delete()
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("own tools"), "{refusal}");
}
