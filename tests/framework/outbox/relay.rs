//! Test scenarios for the outbox relay, which publishes messages that were sent in a database
//! transaction.

use std::sync::Mutex;

use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use corriere::sql::{Driver, Outbox};
use corriere_core::identity::MESSAGE_KEY;
use corriere_core::provider::{
    Command, Confirmer, ProviderConnection, ProviderError, ProviderScheme, Receipt,
};
use corriere_core::text::error_chain;
use corriere_sql::internal::OutboxInternals;
use corriere_tests::client_helpers::wait_until;
use corriere_tests::interceptor::{Interceptor, intercepted_provider};
use futures_util::future::join_all;
use sqlx::{Executor, Pool};

use crate::outbox::support::{Fixture, add_effect, broker, builder};

pub(crate) async fn only_committed_sends_are_published(url: &str) {
    match url.split_once(':').unwrap().0 {
        "sqlite" => commit_and_roll_back::<sqlx::Sqlite>(url).await,
        "postgres" => commit_and_roll_back::<sqlx::Postgres>(url).await,
        _ => commit_and_roll_back::<sqlx::MySql>(url).await,
    }
}

async fn commit_and_roll_back<DB: Driver>(url: &str) {
    let fixture = Fixture::start(url).await;
    let pool: Pool<DB> = fixture.app.bean("db").unwrap();
    let send = || {
        fixture
            .template
            .to("orders")
            .priority(7)
            .time_to_live(secs(3600))
            .group("é".repeat(300))
    };
    let mut transaction = pool.begin().await.unwrap();
    send()
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    let wildcard = fixture
        .template
        .to("orders.*")
        .convert_and_send_in(&mut transaction, &1)
        .await;
    assert!(error_chain(&wildcard.unwrap_err()).contains("wildcard"));
    let mut large = Message::from_text("x");
    large
        .set_property("padding", "x".repeat(128 * 1024))
        .unwrap();
    let rejected = fixture
        .template
        .to("orders")
        .send_in(&mut transaction, &large)
        .await;
    assert!(error_chain(&rejected.unwrap_err()).contains("put large values in the body"));
    transaction.rollback().await.unwrap();
    let mut transaction = pool.begin().await.unwrap();
    let key = send()
        .convert_and_send_in(&mut transaction, &2)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    fixture.wait_for_count("corriere_outbox", 0).await;
    let message = fixture
        .template
        .from("orders")
        .receive()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        message.property::<String>(MESSAGE_KEY).unwrap(),
        Some(key.to_string())
    );
    let headers = message.headers();
    assert_eq!(headers.priority.level(), 7);
    assert!((secs(1)..=secs(3600)).contains(&headers.expiration.unwrap().since(headers.timestamp)));
    assert!(fixture.drain("orders").await.is_empty());
    fixture.app.stop().await;
}

pub(crate) async fn transaction_can_read_and_then_write_while_the_relay_runs(url: &str) {
    let fixture = Fixture::start_with(url, |builder| {
        builder.set("data_sources.db.outbox_poll_interval", "1ms")
    })
    .await;
    for expected in 0..300 {
        let mut transaction = fixture.pool.begin_write().await.unwrap();
        let count = sqlx::query_scalar("SELECT COUNT(*) FROM effects");
        let count: i64 = count.fetch_one(&mut *transaction).await.unwrap();
        assert_eq!(count, expected);
        add_effect(&mut transaction, count).await.unwrap();
        fixture
            .template
            .to("orders")
            .convert_and_send_in(&mut transaction, &count)
            .await
            .unwrap();
        transaction.commit().await.unwrap();
    }
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain("orders").await.len(), 300);
    fixture.app.stop().await;
}

pub(crate) async fn scheduled_message_is_cancelled_in_the_outbox_and_in_the_broker(url: &str) {
    let fixture = Fixture::start(url).await;
    let send = async |delay: Option<u64>, is_held_back: bool| {
        let mut transaction = fixture.pool.begin().await.unwrap();
        let mut send = fixture.template.to("timeouts");
        if let Some(delay) = delay {
            send = send.delay(secs(delay));
        }
        let id = send
            .convert_and_send_in(&mut transaction, &1)
            .await
            .unwrap();
        if is_held_back {
            // This is the longest delay that the relay honours.
            transaction
                .execute("UPDATE corriere_outbox SET retry_at = created_at + 60000")
                .await
                .unwrap();
        }
        transaction.commit().await.unwrap();
        id
    };
    let cancel = async |destination, id| {
        fixture
            .template
            .cancel_scheduled(destination, id)
            .await
            .unwrap()
    };

    let relayed = send(Some(3600), false).await;
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(
        fixture.template.scheduled("timeouts").await.unwrap()[0].id,
        relayed.to_string()
    );
    let waiting = send(Some(3600), true).await;
    for id in [relayed, waiting] {
        assert!(!cancel("other", id.clone()).await);
        assert!(cancel("timeouts", id.clone()).await);
        assert!(!cancel("timeouts", id).await);
    }
    // These cancellations race with the relay.
    let outbox: Bean<Outbox> = fixture.app.bean("db").unwrap();
    for _ in 0..10 {
        let id = send(Some(3600), false).await;
        outbox.wake();
        assert!(cancel("timeouts", id).await);
    }
    fixture
        .wait_for_count("corriere_outbox_lease WHERE expires_at = 0", 1)
        .await;
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.broker.schedules(), []);

    assert!(
        !cancel("timeouts", send(None, true).await).await,
        "the message has no schedule"
    );
    fixture.wait_for_count("corriere_outbox", 1).await;
    fixture.app.stop().await;
}

pub(crate) async fn relay_continues_after_the_database_clock_is_set_back(url: &str) {
    let fixture = Fixture::start(url).await;
    let mut transaction = fixture.pool.begin().await.unwrap();
    fixture
        .template
        .to("orders")
        .group("a")
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();

    // These times were written while the clock was a day ahead.
    transaction
        .execute("UPDATE corriere_outbox SET retry_at = created_at + 86400000")
        .await
        .unwrap();
    let lease = "UPDATE corriere_outbox_lease SET holder = 'crashed', \
                 expires_at = (SELECT MAX(retry_at) FROM corriere_outbox)";
    transaction.execute(lease).await.unwrap();
    transaction.commit().await.unwrap();
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain("orders").await.len(), 1);
    fixture.app.stop().await;
}

pub(crate) async fn several_instances_publish_each_group_once_and_in_order(url: &str) {
    let broker = broker();
    let instance = || {
        builder(&broker, url)
            .set("data_sources.db.outbox_poll_interval", "5ms")
            .set("data_sources.db.lease", "10m")
    };

    // The instances also create the tables concurrently.
    let mut apps: Vec<_> = join_all([(); 3].map(|()| instance().start()))
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    let fixture = &Fixture::new(apps.pop().unwrap(), broker).await;
    join_all((0..4).map(|group| async move {
        for number in (group..120).step_by(4) {
            let mut transaction = fixture.pool.begin().await.unwrap();
            let send = fixture
                .template
                .to("orders")
                .group(format!("group {group}"));
            send.convert_and_send_in(&mut transaction, &number)
                .await
                .unwrap();
            transaction.commit().await.unwrap();
        }
    }))
    .await;
    fixture.wait_for_count("corriere_outbox", 0).await;
    let mut received = fixture.drain("orders").await;

    // The sort is stable, so it preserves the order within each group.
    received.sort_by_key(|number| number % 4);
    assert_eq!(
        received,
        (0..4)
            .flat_map(|group| (group..120).step_by(4))
            .collect::<Vec<_>>()
    );
}

pub(crate) async fn undeliverable_row_blocks_only_its_group(url: &str) {
    let fixture = Fixture::start(url).await;
    let mut transaction = fixture.pool.begin().await.unwrap();
    let send = |group: &str| fixture.template.to("orders").group(group);
    send("a")
        .convert_and_send_in(&mut transaction, &0)
        .await
        .unwrap();
    let corrupt = "UPDATE corriere_outbox SET headers = SUBSTR(headers, 1, 3)";
    transaction.execute(corrupt).await.unwrap();
    // The blocked group is larger than one batch.
    for number in 1..=1_001 {
        send("a")
            .convert_and_send_in(&mut transaction, &number)
            .await
            .unwrap();
    }
    send("A")
        .convert_and_send_in(&mut transaction, &-1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    fixture.wait_for_count("corriere_outbox", 1_002).await;
    assert_eq!(fixture.drain("orders").await, [-1]);
    let status = fixture
        .app
        .bean::<Bean<Outbox>>("db")
        .unwrap()
        .status()
        .await
        .unwrap();
    assert_eq!(
        (status.pending, status.failing, status.lag.is_zero()),
        (1_002, 1, false)
    );

    fixture
        .pool
        .execute("DELETE FROM corriere_outbox WHERE last_error LIKE '%corrupt%'")
        .await
        .unwrap();
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain("orders").await, Vec::from_iter(1..=1_001));
    fixture.app.stop().await;
}

pub(crate) async fn open_transaction_does_not_block_the_relay(url: &str) {
    let fixture = Fixture::start(url).await;
    let (mut slow, mut fast) = (
        fixture.pool.begin().await.unwrap(),
        fixture.pool.begin().await.unwrap(),
    );
    fixture
        .template
        .to("orders")
        .convert_and_send_in(&mut slow, &0)
        .await
        .unwrap();
    for number in 1..=1_000 {
        fixture
            .template
            .to("orders")
            .convert_and_send_in(&mut fast, &number)
            .await
            .unwrap();
    }

    fast.commit().await.unwrap();
    fixture.wait_for_count("corriere_outbox", 0).await;
    slow.commit().await.unwrap();
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain("orders").await.len(), 1_001);
    fixture.app.stop().await;
}

pub(crate) async fn message_that_the_broker_would_always_reject_is_refused(url: &str) {
    let invalid = "too long".repeat(100);
    let forward = async |id: String, _: Inbox, template: Bean<JmsTemplate>| {
        template
            .to("reminders")
            .duplicate_id(id)
            .convert_and_send(&1)
            .await
            .is_err()
    };
    let forward = ListenerDef::new("forward", forward)
        .queue("ids")
        .set("send_to", "refused");
    let fixture = Fixture::start_with(url, |builder| builder.add_listener(forward)).await;

    let mut transaction = fixture.pool.begin_write().await.unwrap();
    let send = fixture
        .template
        .to("reminders")
        .duplicate_id(invalid.clone());
    let error = send
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("_AMQ_DUPL_ID"), "{error}");
    fixture
        .template
        .to("ids")
        .convert_and_send_in(&mut transaction, &invalid)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    let template = fixture.template.with_receive_timeout(secs(60));
    assert_eq!(
        template
            .receive_and_convert_from::<bool>("refused")
            .await
            .unwrap(),
        Some(true)
    );
    fixture.wait_for_count("corriere_outbox", 0).await;
    fixture.app.stop().await;
}

/// The sends that have reached the broker, and whose confirmations are withheld.
static UNCONFIRMED: Mutex<Vec<(String, Confirmer, Receipt)>> = Mutex::new(Vec::new());

/// Leaves it to the test to confirm each send.
#[derive(Debug)]
struct LateConfirms;

inventory::submit! {
    ProviderScheme { scheme: "withholding", open: |name| intercepted_provider(name, || LateConfirms) }
}

impl Interceptor for LateConfirms {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        let Command::Send(send) = &command else {
            return broker.submit(command);
        };
        let queue = send
            .message
            .headers()
            .destination
            .as_ref()
            .unwrap()
            .name()
            .to_owned();
        let (confirmer, receipt) = Receipt::pending();
        UNCONFIRMED
            .lock()
            .unwrap()
            .push((queue, confirmer, broker.submit(command)));
        receipt
    }
}

/// Waits for a send to `queue`, and confirms it after `meanwhile`.
async fn confirm_after(queue: &str, meanwhile: impl Future) {
    wait_until("the relay sends", || {
        UNCONFIRMED.lock().unwrap().iter().any(|it| it.0 == queue)
    })
    .await;
    meanwhile.await;
    let send = UNCONFIRMED
        .lock()
        .unwrap()
        .extract_if(.., |it| it.0 == queue)
        .next();
    let (_, confirmer, receipt) = send.unwrap();
    confirmer.confirm(receipt.await);
}

pub(crate) async fn relay_spares_a_new_row_with_the_id_of_a_published_one(url: &str) {
    let broker = broker();
    let queue = broker.name().to_owned();
    let factory = ConnectionFactory::from_url(&format!("withholding://{}", broker.name())).unwrap();
    let builder = Application::without_config()
        .listeners([])
        .connection_factory("broker", factory);
    let builder = builder
        .set("data_sources.db.url", url)
        .set("data_sources.db.lease", "1h");
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    let mut transaction = fixture.pool.begin().await.unwrap();
    fixture
        .template
        .to(&*queue)
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    // A promoted replica has missed the row, and has given its id to another.
    let failover = sqlx::query("UPDATE corriere_outbox SET created_at = created_at + 1");
    confirm_after(&queue, async {
        failover.execute(&fixture.pool).await.unwrap()
    })
    .await;

    confirm_after(&queue, async {}).await;
    fixture.wait_for_count("corriere_outbox", 0).await;
    fixture.app.stop().await;
}

/// Rejects the sends to the queue `reminders`.
#[derive(Debug)]
struct NoReminders;

inventory::submit! {
    ProviderScheme { scheme: "forbidding", open: |name| intercepted_provider(name, || NoReminders) }
}

impl Interceptor for NoReminders {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        if let Command::Send(send) = &command
            && send
                .message
                .headers()
                .destination
                .as_ref()
                .is_some_and(|to| to.name() == "reminders")
        {
            return Receipt::ready(Err(ProviderError::Security {
                reason: "no permission".to_owned(),
            }));
        }
        broker.submit(command)
    }
}

pub(crate) async fn rejecting_destination_does_not_starve_the_others(url: &str) {
    let broker = broker();
    let factory = ConnectionFactory::from_url(&format!("forbidding://{}", broker.name())).unwrap();
    let builder = Application::without_config()
        .listeners([])
        .connection_factory("broker", factory);
    let builder = builder
        .set("data_sources.db.url", url)
        .set("data_sources.db.lease", "1h");
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    let mut transaction = fixture.pool.begin().await.unwrap();
    for number in 0..1_001 {
        fixture
            .template
            .to("reminders")
            .convert_and_send_in(&mut transaction, &number)
            .await
            .unwrap();
    }

    fixture
        .template
        .to("orders")
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    fixture.wait_for_count("corriere_outbox", 1_001).await;
    assert_eq!(fixture.drain("orders").await, [1]);

    fixture.app.bean::<Bean<Outbox>>("db").unwrap().stop().await;
    // The first batch had 499 of the rejected rows, and the later batches skipped the rest.
    fixture
        .wait_for_count("corriere_outbox WHERE attempts = 0", 502)
        .await;
}

#[tokio::test]
async fn command_publishes_its_rows_before_it_exits() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}", directory.path().join("command.db").display());
    let broker = broker();
    let builder = builder(&broker, &url).set("data_sources.db.outbox_poll_interval", "1h");
    let app = builder.send_only().start().await.unwrap();
    let mut transaction = app
        .bean::<sqlx::AnyPool>("db")
        .unwrap()
        .begin()
        .await
        .unwrap();
    app.template()
        .unwrap()
        .to("orders")
        .convert_and_send_in(&mut transaction, &1)
        .await
        .unwrap();
    transaction.commit().await.unwrap();
    app.stop().await;
    assert_eq!(
        broker
            .counts(&corriere_tests::client_helpers::queue("orders"))
            .unwrap()
            .pending,
        1
    );
}
