//! Tests how soon the relay gets to a row, and how it batches rows.

use std::sync::atomic::{AtomicUsize, Ordering};

use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use corriere::sql::{Dialect, SendStatement};
use corriere_core::provider::{Command, ProviderConnection, ProviderScheme, Receipt};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use super::support::{Fixture, broker};

const OTHERS: i64 = 88;

pub(crate) async fn flood_of_one_group_does_not_hold_up_the_others(url: &str) {
    let fixture = Fixture::start(url).await;
    let dialect = match url.split_once(':').unwrap().0 {
        "sqlite" => Dialect::Sqlite,
        "postgres" => Dialect::Postgres,
        _ => Dialect::MySql,
    };
    let mut send = SendStatement::new(&fixture.template, dialect);
    let to = |group: &str| fixture.template.to("orders").group(group);
    for number in 0..10_000 {
        send.add(to("flood"), &number).unwrap();
    }
    for number in 1..=OTHERS {
        send.add(to(&number.to_string()), &-number).unwrap();
    }
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    send.execute(&mut transaction).await.unwrap();
    transaction.commit().await.unwrap();

    fixture.wait_for_count("corriere_outbox", 0).await;
    let mut received = fixture.drain("orders").await;
    let others = received[..2_000].iter().filter(|number| **number < 0);
    assert_eq!(others.count(), OTHERS as usize);
    received.retain(|number| *number >= 0);
    assert_eq!(received, Vec::from_iter(0..10_000));
    fixture.app.stop().await;
}

#[tokio::test]
async fn own_send_does_not_wait_for_the_poll_interval() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/db", directory.path().display());
    let fixture = Fixture::start_with(&url, |builder| {
        builder.set("data_sources.db.outbox_poll_interval", "1h")
    })
    .await;

    // The relay's first look could find the first row.
    for number in 0..3 {
        let mut transaction = fixture.pool.begin_write().await.unwrap();
        let send = fixture.template.to("orders");
        let send = send.convert_and_send_in(&mut transaction, &number);
        send.await.unwrap();
        tokio::time::sleep(secs(1) / 20).await;
        transaction.commit().await.unwrap();
        fixture.wait_for_count("corriere_outbox", 0).await;
    }
    fixture.app.stop().await;
}

/// The relay sends these rows in one transaction.
#[tokio::test]
async fn rows_of_one_batch_replace_and_repeat_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::start(&format!("sqlite:{}/db", directory.path().display())).await;
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    for number in 1..=10 {
        let repeated = fixture.template.to("repeated").duplicate_id("same");
        let replaced = fixture.template.to("replaced").replace_key("same");
        for send in [repeated, replaced] {
            let send = send.group("a");
            let send = send.convert_and_send_in(&mut transaction, &number);
            send.await.unwrap();
        }
    }
    transaction.commit().await.unwrap();

    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain("repeated").await, [1]);
    assert_eq!(fixture.drain("replaced").await, [10]);
    fixture.app.stop().await;
}

/// The number of commands after which a broker syncs its disk.
static DURABLE_COMMANDS: AtomicUsize = AtomicUsize::new(0);

#[derive(Debug)]
struct Counting;

inventory::submit! {
    ProviderScheme { scheme: "syncs", open: |name| intercepted_provider(name, || Counting) }
}

impl Interceptor for Counting {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        let is_durable = match &command {
            Command::Send(send) => send.transaction.is_none(),
            command => matches!(command, Command::Commit { .. }),
        };
        DURABLE_COMMANDS.fetch_add(is_durable.into(), Ordering::Relaxed);
        broker.submit(command)
    }
}

#[tokio::test]
async fn rows_of_a_group_share_their_syncs() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/db", directory.path().display());
    let broker = broker();
    let factory = ConnectionFactory::from_url(&format!("syncs://{}", broker.name())).unwrap();
    let builder = Application::without_config()
        .listeners([])
        .connection_factory("broker", factory)
        .set("data_sources.db.url", url);
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    for number in 0..1_000 {
        let send = fixture.template.to("orders").group("a");
        let send = send.convert_and_send_in(&mut transaction, &number);
        send.await.unwrap();
    }
    transaction.commit().await.unwrap();

    fixture.wait_for_count("corriere_outbox", 0).await;
    let syncs = DURABLE_COMMANDS.load(Ordering::Relaxed);
    // Larger transactions would flood a bounded queue.
    assert!((50..=100).contains(&syncs), "{syncs} syncs");
    fixture.app.stop().await;
}
