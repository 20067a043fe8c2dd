//! Tests the relay with a broker that answers late, or never.

use std::collections::{BTreeMap, HashSet};
use std::sync::Mutex;

use corriere::ApplicationBuilder;
use corriere::broker::Broker;
use corriere::core::ConnectionFactory;
use corriere::prelude::*;
use corriere_core::provider::{Command, Confirmer, ProviderConnection, ProviderScheme, Receipt};
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use super::support::{Fixture, broker, builder};

/// The answers that are withheld, for each queue that has an entry. The broker has processed these
/// sends.
static WITHHELD: Mutex<BTreeMap<String, Vec<(Confirmer, Receipt)>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
struct Withholding;

inventory::submit! {
    ProviderScheme { scheme: "late", open: |name| intercepted_provider(name, || Withholding) }
}

impl Interceptor for Withholding {
    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        let mut withheld = WITHHELD.lock().unwrap();
        if let Command::Send(send) = &command
            && let Some(queue) = &send.message.headers().destination
            && let Some(answers) = withheld.get_mut(queue.name())
        {
            let (confirmer, receipt) = Receipt::pending();
            answers.push((confirmer, broker.submit(command)));
            return receipt;
        }
        broker.submit(command)
    }
}

/// Returns a service whose sends to the queue with the broker's name get no answer.
fn late_service(broker: &Broker, url: &str) -> ApplicationBuilder {
    let name = broker.name();
    WITHHELD.lock().unwrap().insert(name.to_owned(), Vec::new());
    let factory = ConnectionFactory::from_url(&format!("late://{name}")).unwrap();
    let builder = Application::without_config()
        .listeners([])
        .connection_factory("broker", factory)
        .set("data_sources.db.url", url);
    builder.set("data_sources.db.broker_id", "shared")
}

async fn wait_for_send(queue: &str) {
    let has_sent = || !WITHHELD.lock().unwrap()[queue].is_empty();
    wait_until("the relay sends", has_sent).await;
}

/// Delivers the withheld answers, and returns their number.
async fn answer(queue: &str) -> usize {
    let answers = WITHHELD.lock().unwrap().remove(queue).unwrap();
    let count = answers.len();
    for (confirmer, receipt) in answers {
        confirmer.confirm(receipt.await);
    }
    count
}

async fn commit(fixture: &Fixture, queue: &str, numbers: std::ops::Range<i64>) {
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    for number in numbers {
        let send = fixture.template.to(queue).group("a");
        let send = send.convert_and_send_in(&mut transaction, &number);
        send.await.unwrap();
    }
    transaction.commit().await.unwrap();
}

/// Waits until the relay has renewed its lease `count` times.
async fn wait_for_renewals(fixture: &Fixture, count: usize) {
    let mut seen = HashSet::<i64>::new();
    or_timeout(async {
        while seen.len() <= count {
            let expiry = sqlx::query_scalar("SELECT expires_at FROM corriere_outbox_lease");
            seen.insert(expiry.fetch_one(&fixture.pool).await.unwrap());
            tokio::time::sleep(secs(1) / 100).await;
        }
    })
    .await;
}

pub(crate) async fn relay_waits_for_a_late_confirmation(url: &str) {
    let broker = broker();
    let late = broker.name().to_owned();
    let builder = late_service(&broker, url).set("data_sources.db.lease", "3s");
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    commit(&fixture, &late, 0..3).await;
    wait_for_send(&late).await;

    commit(&fixture, "other", 0..1).await;
    fixture.wait_for_count("corriere_outbox", 3).await;
    // Ten renewals take as long as the lease.
    wait_for_renewals(&fixture, 12).await;
    assert_eq!(answer(&late).await, 1);
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.drain(&late).await, [0, 1, 2]);
    fixture.app.stop().await;
}

pub(crate) async fn cancellation_waits_for_a_row_in_flight(url: &str) {
    let broker = broker();
    let late = broker.name().to_owned();
    let builder = late_service(&broker, url).set("data_sources.db.lease", "3s");
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    let send = fixture.template.to(&*late).delay(secs(3_600));
    let id = send.convert_and_send_in(&mut transaction, &1).await;
    transaction.commit().await.unwrap();
    wait_for_send(&late).await;

    let confirm = async {
        fixture.wait_for_count("corriere_outbox", 0).await;
        wait_for_renewals(&fixture, 3).await;
        assert_eq!(fixture.broker.schedules().len(), 1, "it has not waited");
        answer(&late).await;
    };
    let cancel = fixture.template.cancel_scheduled(&*late, id.unwrap());
    assert!(tokio::join!(cancel, confirm).0.unwrap());
    let idle = "corriere_outbox_lease WHERE expires_at = 0";
    fixture.wait_for_count(idle, 1).await;
    assert_eq!(fixture.broker.schedules(), []);
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancellation_does_not_wait_for_a_row_behind_an_unconfirmed_one() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/db", directory.path().display());
    let broker = broker();
    let late = broker.name().to_owned();
    let app = late_service(&broker, &url).start().await.unwrap();
    let fixture = Fixture::new(app, broker).await;
    let mut transaction = fixture.pool.begin_write().await.unwrap();
    let send = || fixture.template.to(&*late).group("a");
    let first = send().convert_and_send_in(&mut transaction, &0).await;
    first.unwrap();
    let second = send().delay(secs(3_600));
    let id = second.convert_and_send_in(&mut transaction, &1).await;
    transaction.commit().await.unwrap();
    wait_for_send(&late).await;

    let cancel = fixture.template.cancel_scheduled(&*late, id.unwrap());
    assert!(or_timeout(cancel).await.unwrap());
    // The first row would have failed if the cancellation had waited for its lane to end.
    let untried = "corriere_outbox WHERE attempts = 0";
    fixture.wait_for_count(untried, 1).await;
    answer(&late).await;
    fixture.wait_for_count("corriere_outbox", 0).await;
    assert_eq!(fixture.broker.schedules(), []);
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_without_answers_gives_way_to_another() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/db", directory.path().display());
    let broker = broker();
    let late = broker.name().to_owned();
    let first = late_service(&broker, &url).set("data_sources.db.lease", "1s");
    let second = builder(&broker, &url).set("data_sources.db.broker_id", "shared");
    let fixture = Fixture::new(first.start().await.unwrap(), broker).await;
    commit(&fixture, &late, 0..3).await;
    wait_for_send(&late).await;
    // The waits for the two queues overlap, so the relay always has an unconfirmed send.
    wait_for_renewals(&fixture, 20).await;
    let later = format!("{late}.later");
    WITHHELD.lock().unwrap().insert(later.clone(), Vec::new());
    commit(&fixture, &later, 0..1).await;

    let second = second.start().await.unwrap();
    fixture.wait_for_count("corriere_outbox", 0).await;
    answer(&late).await;
    answer(&later).await;
    let mut first_copies = fixture.drain(&late).await;
    first_copies.dedup();
    assert_eq!(first_copies, [0, 1, 2]);
    second.stop().await;
    fixture.app.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stop_does_not_wait_for_an_unanswered_send_and_releases_the_lease() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/db", directory.path().display());
    let broker = broker();
    let late = broker.name().to_owned();
    let builder = late_service(&broker, &url).set("data_sources.db.lease", "4s");
    let fixture = Fixture::new(builder.start().await.unwrap(), broker).await;
    commit(&fixture, &late, 0..1).await;
    wait_for_send(&late).await;

    let outbox: Bean<corriere::sql::Outbox> = fixture.app.bean("db").unwrap();
    or_timeout(outbox.stop()).await;
    let idle = "corriere_outbox_lease WHERE expires_at = 0";
    fixture.wait_for_count(idle, 1).await;
    // The row would have failed if the stop had waited for the relay's patience to end.
    let untried = "corriere_outbox WHERE attempts = 0";
    fixture.wait_for_count(untried, 1).await;
    fixture.app.stop().await;
}
