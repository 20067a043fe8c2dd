//! Tests what happens to clients, schedules and subscriptions when the users or the permission
//! rules change.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere::config::Document;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_net::security::{User, Users};
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Destination, Message, SendOptions, Session,
};
use corriere_tests::admin_client::AdminClient;
use corriere_tests::application_helpers::application_from;
use corriere_tests::client_helpers::{next, or_timeout, queue, send_text, text, wait_until};
use corriere_tests::log_capture::LogCapture;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::admin::{OpenRequest, session};

/// The files of a broker.
struct Site {
    directory: TempDir,
    name: &'static str,
}

impl Site {
    fn new(name: &'static str) -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            name,
        }
    }

    /// Writes the configuration. `{dir}` in `keys` stands for the site's directory.
    fn configure(&self, keys: &str) {
        let (directory, name) = (self.directory.path(), self.name);
        let text = format!(
            "[broker]\nname = '{name}'\nadmin = '127.0.0.1:0'\nlisten = ['tcp://127.0.0.1:0']\n{keys}"
        );
        fs::write(
            directory.join("next.toml"),
            text.replace("{dir}", directory.to_str().unwrap()),
        )
        .unwrap();
        fs::rename(directory.join("next.toml"), directory.join("config.toml")).unwrap();
    }

    /// Writes the users file. Each user is in the group of the same name.
    fn set_users(&self, names: &[&str]) {
        let mut users = Users::default();
        for &name in names {
            users
                .insert(name, User::new("secret", vec![name.to_owned()]).unwrap())
                .unwrap();
        }
        users
            .save(&self.directory.path().join("users.toml"))
            .unwrap();
    }

    async fn start(&self) -> Application {
        let document =
            Document::from_file_in(self.directory.path().join("config.toml"), [("", ""); 0]);
        application_from(document.unwrap())
            .listeners([])
            .start()
            .await
            .unwrap()
    }
}

const USERS_FILE: &str = "users_file = '{dir}/users.toml'";
const JOURNAL: &str = "data_directory = '{dir}/store'";
const SQLITE: &str = "store.url = 'sqlite:{dir}/store/broker.db'";

fn api(app: &Application, user: &str) -> AdminClient {
    AdminClient::new(app).as_user(user, "secret")
}

async fn log_in(app: &Application, user: &str) -> Session {
    let url = format!(
        "{}?jms.userName={user}&jms.password=secret&jms.clientID=app",
        app.listen_urls()[0]
    );
    let connection = ConnectionFactory::from_url(&url)
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap()
}

async fn wait_for_blocked_sends(app: &Application, name: &str, count: usize) {
    let status = || app.broker().unwrap().destination_status(&queue(name));
    wait_until("the sends block", || {
        status().is_some_and(|it| it.blocked_sends == count)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_permission_ends_only_the_consumers_and_requests_that_need_it() {
    let log = LogCapture::global(tracing::Level::INFO);
    let site = Site::new("reload-rules");
    let rules = |groups: &str| {
        format!(
            "{USERS_FILE}\npolicies.full = {{ queue = 'lost.full', max_messages = 1 }}\nsend_timeout = '10m'
             permissions.kept = {{ queue = 'kept', read = ['eve'], write = ['eve'] }}
             permissions.lost = {{ queue = 'lost.>', read = [{groups}], write = [{groups}] }}"
        )
    };
    site.set_users(&["eve", "bob"]);
    site.configure(&rules("'eve', 'bob'"));
    let app = site.start().await;
    let (eve, bob) = (log_in(&app, "eve").await, log_in(&app, "bob").await);
    let kept = eve.create_consumer(&queue("kept")).await.unwrap();
    let lost = eve.create_consumer(&queue("lost.a")).await.unwrap();
    let bystander = bob.create_consumer(&queue("lost.a")).await.unwrap();
    let mut poll = OpenRequest::post(
        &app,
        "eve",
        "queues/lost.b/receive",
        r#"{"timeout_ms": 60000}"#,
    );
    send_text(&eve, &queue("lost.full"), "first").await;
    let mut posted = OpenRequest::post(
        &app,
        "eve",
        "queues/lost.full/messages",
        r#"{"messages": [{}]}"#,
    );
    let send = async |session: &Session| {
        session
            .send(
                &queue("lost.full"),
                &Message::from_text("late"),
                &SendOptions::default(),
            )
            .await
    };
    let reload = async {
        wait_for_blocked_sends(&app, "lost.full", 2).await;
        wait_until("the request waits", || {
            app.broker().unwrap().consumers().len() == 4
        })
        .await;
        for (keys, error) in [
            (rules("'bob'") + "\nlisen = 1", "broker.lisen"),
            (USERS_FILE.to_owned(), "has no rules"),
        ] {
            site.configure(&keys);
            wait_until(error, || {
                !log.lines_containing(&["reload failed", error]).is_empty()
            })
            .await;
            assert_eq!(app.broker().unwrap().consumers().len(), 4);
        }
        site.configure(&rules("'bob'"));
    };
    let (blocked, ()) = tokio::join!(or_timeout(send(&eve)), reload);

    assert!(
        blocked
            .unwrap_err()
            .to_string()
            .contains("no write permission")
    );
    assert!(
        send(&eve)
            .await
            .unwrap_err()
            .to_string()
            .contains("no write permission")
    );
    assert_eq!((poll.status(), posted.status()), (403, 403));
    assert!(!matches!(or_timeout(lost.receive()).await, Ok(Some(_))));
    assert_eq!(
        app.broker()
            .unwrap()
            .counts(&queue("lost.full"))
            .unwrap()
            .pending,
        1
    );
    for (session, consumer, name) in [(&eve, &kept, "kept"), (&bob, &bystander, "lost.a")] {
        send_text(session, &queue(name), "still open").await;
        assert_eq!(text(next(consumer).await.message()), "still open");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_user_ends_their_requests_and_releases_their_leases() {
    let site = Site::new("reload-users");
    site.set_users(&["eve", "bob"]);
    site.configure(USERS_FILE);
    let app = site.start().await;
    api(&app, "eve").send("queues/leased", 1);
    api(&app, "eve").ok("POST queues/leased/receive", r#"{"lease_ms": 600000}"#);
    let poll = |user, name| {
        OpenRequest::post(
            &app,
            user,
            &format!("queues/{name}/receive"),
            r#"{"timeout_ms": 60000}"#,
        )
    };
    let (mut removed, mut bystander) = (poll("eve", "empty"), poll("bob", "leased"));
    wait_until("the requests wait", || {
        app.broker().unwrap().consumers().len() == 2
    })
    .await;
    site.set_users(&["bob"]);
    assert_eq!((removed.status(), bystander.status()), (403, 200));
    assert_eq!(
        app.broker()
            .unwrap()
            .counts(&queue("leased"))
            .unwrap()
            .redelivered,
        1
    );
}

/// Returns the properties of the message that `user` has scheduled.
fn job(app: &Application, user: &str) -> Value {
    let page = api(app, "admins").get(&format!(
        "scheduled/ticks/messages?selector=scheduledBy%3D'{user}'"
    ));
    page["messages"][0]["message"]["properties"].clone()
}

fn deliveries(app: &Application, user: &str) -> u64 {
    job(app, user)["scheduledDeliveries"]["long"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

async fn wait_for_deliveries(app: &Application, user: &str) {
    let before = deliveries(app, user);
    wait_until("the schedule runs", || deliveries(app, user) >= before + 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn schedule_is_suspended_while_its_user_or_permission_is_missing() {
    let site = Site::new("reload-schedules");
    let rules = |groups| {
        format!(
            "{USERS_FILE}\n{JOURNAL}\npermissions.ticks = {{ queue = 'ticks', write = [{groups}] }}"
        )
    };
    site.set_users(&["admins", "eve", "bob"]);
    site.configure(&rules("'eve', 'bob'"));
    let mut app = site.start().await;
    // The sender cannot name another owner.
    let properties =
        json!({ "AMQ_SCHEDULED_PERIOD": 100, "AMQ_SCHEDULED_REPEAT": -1, "scheduledBy": "admins" });
    for user in ["eve", "bob"] {
        api(&app, user).ok(
            "POST queues/ticks/messages",
            &json!({ "messages": [{ "properties": properties }] }).to_string(),
        );
    }
    site.set_users(&["admins", "bob"]);
    wait_until("the schedule is suspended", || {
        job(&app, "eve")["scheduledSuspended"] == true
    })
    .await;
    wait_for_deliveries(&app, "bob").await;
    let suspended = job(&app, "eve");

    app.stop().await;
    app = site.start().await;
    wait_for_deliveries(&app, "bob").await;
    assert_eq!(job(&app, "eve"), suspended);

    site.configure(&rules("'eve'"));
    site.set_users(&["admins", "eve", "bob"]);
    wait_for_deliveries(&app, "eve").await;
    assert_eq!(job(&app, "eve")["scheduledSuspended"], Value::Null);
    wait_until("the other schedule is suspended", || {
        job(&app, "bob")["scheduledSuspended"] == true
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscription_without_an_owner_is_reported_and_keeps_its_messages_when_assigned() {
    let log = LogCapture::global(tracing::Level::INFO);
    let topic = Destination::topic("news").unwrap();
    for (name, store) in [("assign-journal", JOURNAL), ("assign-sqlite", SQLITE)] {
        let site = Site::new(name);
        site.configure(store);
        let mut app = site.start().await;
        let before = session(&app, "jms.clientID=app").await;
        before
            .create_durable_consumer(&topic, name)
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
        before
            .create_shared_durable_consumer(&topic, "shared")
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
        send_text(&before, &topic, "first").await;
        app.stop().await;

        site.set_users(&["admins", "eve", "bob"]);
        site.configure(&format!("{USERS_FILE}\n{store}"));
        app = site.start().await;
        wait_until("the warning", || {
            !log.lines_containing(&["have no owner", "count=2"])
                .is_empty()
        })
        .await;
        let assign = |path: &str, body: &str| {
            api(&app, "admins")
                .call(&format!("POST subscriptions/{path}/assign"), body)
                .0
        };
        assert_eq!(assign(&format!("app/{name}"), r#"{"user": "nobody"}"#), 400);
        assert_eq!(assign(&format!("app/{name}"), r#"{"user": "eve"}"#), 200);
        assert_eq!(assign(&format!("app/{name}"), r#"{"user": "eve"}"#), 404);
        assert_eq!(
            assign(
                &format!("eve%2Fapp/{name}"),
                r#"{"user": "bob", "previous_user": "eve"}"#
            ),
            200
        );
        assert_eq!(assign("@shared/shared", r#"{"user": "bob"}"#), 200);
        let eve = log_in(&app, "eve").await;
        eve.create_durable_consumer(&topic, name)
            .await
            .unwrap()
            .close()
            .await
            .unwrap();
        assert_eq!(
            assign(
                &format!("eve%2Fapp/{name}"),
                r#"{"user": "bob", "previous_user": "eve"}"#
            ),
            409
        );
        send_text(&eve, &topic, "second").await;
        app.stop().await;

        app = site.start().await;
        let listed = api(&app, "admins").get("subscriptions");
        let summary = |it: &Value| json!([it["client_id"], it["owner"], it["counts"]["pending"]]);
        assert_eq!(
            listed
                .as_array()
                .unwrap()
                .iter()
                .map(summary)
                .collect::<Value>(),
            json!([
                ["@shared", "bob", 2],
                ["bob/app", "bob", 2],
                ["eve/app", "eve", 1]
            ])
        );
        let bob = log_in(&app, "bob").await;
        for consumer in [
            bob.create_durable_consumer(&topic, name).await.unwrap(),
            bob.create_shared_durable_consumer(&topic, "shared")
                .await
                .unwrap(),
        ] {
            for expected in ["first", "second"] {
                assert_eq!(text(next(&consumer).await.message()), expected);
            }
            consumer.close().await.unwrap();
        }
        bob.unsubscribe(name).await.unwrap();
        assert_eq!(
            api(&app, "admins").get("subscriptions")[1]["client_id"],
            "eve/app"
        );
    }
}

fn assert_private(path: &Path) {
    let mode = fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        mode,
        if path.is_dir() { 0o700 } else { 0o600 },
        "{}",
        path.display()
    );
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_private(&entry.unwrap().path());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_brokers_account_can_read_the_store_and_the_users_file() {
    for (name, store) in [("private-journal", JOURNAL), ("private-sqlite", SQLITE)] {
        let site = Site::new(name);
        site.set_users(&["eve"]);
        site.configure(&format!("{USERS_FILE}\n{store}"));
        let app = site.start().await;
        api(&app, "eve").send("queues/orders", 1);
        app.stop().await;
        assert_private(&site.directory.path().join("store"));
        assert_private(&site.directory.path().join("users.toml"));
    }
}
