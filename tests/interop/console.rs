//! Tests the broker's console by driving it with Chromium. The steps are in `node/console.js`.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use corriere::prelude::*;
use corriere_broker_admin::model::MemberInfo;
use corriere_broker_host::config::ReplicationConfig;
use corriere_broker_host::{Cluster, MemberError, MemberState};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::MessageStore;
use corriere_broker_store::fs::Disk;
use corriere_container::internal::ApplicationBuilderInternals;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination, Xid};
use corriere_tests::admin_client::admin_application;
use corriere_tests::client_helpers::{queue, send_text};
use serde_json::Value;

const CONFIG: &str = "
listen = ['tcp://127.0.0.1:0', 'mqtt://127.0.0.1:0']
redelivery.maximum_redeliveries = 0
users.operator = { password = 'sécret', groups = ['admins'] }
xa_groups = ['*']
users.billing = { password = 'secret' }
";

static IS_GATEWAY_UP: AtomicBool = AtomicBool::new(false);

#[jms_listener(
    id = "on_order",
    queue = "orders",
    concurrency = "2-4",
    send_to = "emails"
)]
async fn on_order(order: Value) -> anyhow::Result<Value> {
    let id = &order["id"];
    ensure!(order["customer"].is_object(), "order {id} has no customer");
    let can_pay = order["payment"] != "card" || IS_GATEWAY_UP.load(Ordering::Relaxed);
    ensure!(can_pay, "payment gateway returned HTTP 503 for order {id}");
    Ok(order)
}

#[jms_listener(id = "send_email", queue = "emails", concurrency = "2-2")]
async fn send_email(_order: Value) {
    tokio::time::sleep(Duration::from_millis(20)).await;
}

#[jms_listener(id = "on_gateway_status", topic = "gateway.status")]
async fn on_gateway_status(is_up: bool) {
    IS_GATEWAY_UP.store(is_up, Ordering::Relaxed);
}

fn run_script(app: &Application, scenario: &str) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/interop/node/console.js");
    let status = Command::new("node")
        .arg(script)
        .arg(app.admin_url().unwrap())
        .arg(scenario)
        .status()
        .unwrap();
    assert!(status.success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js, playwright-core and Mosquitto's clients"]
async fn operator_can_retry_a_dead_letter_and_open_every_console_page() {
    let listeners = [on_order::DEF, send_email::DEF, on_gateway_status::DEF];
    let app = admin_application(CONFIG)
        .set("broker.name", "shop")
        .listeners(listeners)
        .start()
        .await
        .unwrap();
    let url = format!(
        "{}?jms.userName=billing&jms.password=secret&jms.clientID=ledger",
        app.listen_urls()[0]
    );
    let connection = ConnectionFactory::from_url(&url)
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Client)
        .await
        .unwrap();
    let prices = Destination::topic("prices").unwrap();
    session
        .create_durable_consumer(&prices, "price-archive")
        .await
        .unwrap()
        .close()
        .await
        .unwrap();
    let _invoices = session
        .create_consumer_with_selector(&queue("invoices"), "region = 'us'")
        .await
        .unwrap();
    let xa = connection.create_xa_session().await.unwrap();
    let xid = Xid {
        format: 1,
        global: vec![0xab; 64].into(),
        branch: "b".into(),
    };
    xa.start(&xid).await.unwrap();
    send_text(&xa, &queue("invoices"), "in doubt").await;
    xa.end(&xid).await.unwrap();
    xa.prepare(&xid).await.unwrap();

    run_script(&app, "broker");
    assert!(
        !connection.is_open(),
        "the script closes the remote connection"
    );
    app.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and playwright-core"]
async fn each_action_does_what_the_page_says_and_no_more() {
    let config = "
        users.operator = { password = 'sécret', groups = ['admins'] }
        users.viewer = { password = 'secret', groups = ['monitors', 'readers'] }
        permissions.queues = { queue = '>', read = ['readers'] }
        policies.narrow = { queue = 'narrow', max_messages = 1 }
        send_timeout = '10m'
    ";
    let app = admin_application(config).start().await.unwrap();
    run_script(&app, "actions");
    app.stop().await;
}

/// A leader with a follower that lags and a learner that has never answered.
#[derive(Debug)]
struct FakeCluster;

#[async_trait::async_trait]
impl Cluster for FakeCluster {
    fn state(&self) -> MemberState {
        MemberState {
            is_leader: true,
            ..MemberState::default()
        }
    }

    fn check(&self, _: &ReplicationConfig) -> Result<(), String> {
        Ok(())
    }

    async fn lead(
        &self,
        _: &ReplicationConfig,
        journal: JournalOptions,
    ) -> Result<Arc<dyn MessageStore>, MemberError> {
        Ok(Arc::new(
            JournalStore::open(Arc::new(Disk), journal).unwrap(),
        ))
    }

    fn members(&self) -> Vec<MemberInfo> {
        let member = |name: &str, role: &str, lag: Option<u64>| {
            let mut info = MemberInfo::default();
            info.name = name.to_owned();
            info.address = format!("{name}.example:61620");
            info.role = role.to_owned();
            info.is_up = lag.is_some();
            info.is_caught_up = lag == Some(0);
            info.lag = lag;
            info
        };
        vec![
            member("mq1", "leader", Some(0)),
            member("mq2", "follower", Some(42)),
            member("mq3", "learner", None),
        ]
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium, Node.js and playwright-core"]
async fn operator_sees_the_role_state_and_lag_of_each_member() {
    let directory = tempfile::tempdir().unwrap();
    let builder = admin_application(CONFIG)
        .data_directory(directory.path())
        .set("broker.store.max_file_length", "1MiB")
        .set("broker.replication.node", "mq1");
    let app = builder
        .extension_argument(Arc::new(FakeCluster) as Arc<dyn Cluster>)
        .start()
        .await
        .unwrap();
    run_script(&app, "cluster");
    app.stop().await;
}
