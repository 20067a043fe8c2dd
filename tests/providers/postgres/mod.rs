//! What is specific to PostgreSQL. Most tests share one server, and each has a schema or a database
//! of its own.

mod claims;
mod failovers;
mod guest;
mod leases;
mod limits;
mod outages;
mod poolers;
mod transactions;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ::corriere::listener::{ListenerDef, ListenerError};
use ::corriere::listener_container::ListenerContainer;
use ::corriere_container::listener_container::ContainerSettings;
use corriere_container::internal::ListenerContainerInternals;
use corriere_core::message::GROUP_ID;
use corriere_core::{
    AcknowledgeMode, Consumer, Delivery, Destination, Message, SendOptions, Session,
};
use corriere_templates::JsonConverter;
use corriere_tests::databases::Database;
use corriere_tests::fault_proxy::FaultProxy;

use crate::peer::*;

/// Long enough for a busy machine to renew in time, and short enough to wait for.
const SHORT_LEASE: &str = "postgres.lease=3000";

/// A schema of the shared database.
#[derive(Clone, Copy)]
struct Schema(&'static str);

impl Schema {
    /// Returns a peer that shares nothing with the others, like another process.
    fn process(self, options: &str) -> Peer {
        self.process_at(&shared_postgres().url(), options)
    }

    fn process_at(self, url: &str, options: &str) -> Peer {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let name = format!("process{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        Peer::on_postgres(format!(
            "{url}?application_name={name}&postgres.schema={}&{options}",
            self.0
        ))
    }

    /// Returns a process with a short lease, which dies for the database when its proxy goes
    /// offline.
    async fn mortal_process(self) -> (Peer, FaultProxy) {
        self.process_behind_proxy(SHORT_LEASE).await
    }

    async fn process_behind_proxy(self, options: &str) -> (Peer, FaultProxy) {
        let (url, address) = (
            shared_postgres().url(),
            format!("127.0.0.1:{}", shared_postgres().port()),
        );
        let proxy = FaultProxy::start(&format!("tcp://{address}")).await;
        let url = url.replace(&address, proxy.url().trim_start_matches("tcp://"));
        (self.process_at(&url, options), proxy)
    }

    /// Runs SQL as the superuser, with this schema's tables in the search path.
    fn sql(self, sql: &str) -> String {
        shared_postgres().execute("corriere", &format!("SET search_path = {}; {sql}", self.0))
    }

    async fn wait_for(self, sql: &str, expected: &str) {
        wait_for_sql(
            shared_postgres(),
            &format!("SET search_path = {}; {sql}", self.0),
            expected,
        )
        .await;
    }
}

async fn wait_for_sql(database: &Database, sql: &str, expected: &str) {
    with_timeout(&format!("`{sql}` to return `{expected}`"), async {
        while database.execute("corriere", sql) != expected {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
}

fn jobs() -> Destination {
    queue("jobs")
}

/// Returns a message that is in the group of its first word, if it has several.
fn message(text: &str) -> Message {
    let mut message = Message::from_text(text);
    if let Some((group, _)) = text.split_once(' ') {
        message.set_property(GROUP_ID, group).unwrap();
    }
    message
}

/// Sends [`message`]s to [`jobs`] in one transaction.
async fn send<T: AsRef<str>>(peer: &Peer, texts: impl IntoIterator<Item = T>) {
    let session = peer.session(AcknowledgeMode::Transacted).await;
    for text in texts {
        send_in(&session, text.as_ref()).await;
    }
    or_timeout(session.commit()).await.unwrap();
}

async fn send_in(session: &Session, text: &str) {
    or_timeout(session.send(&jobs(), &message(text), &SendOptions::default()))
        .await
        .unwrap();
}

/// Opens a consumer of [`jobs`] that acknowledges nothing by itself.
async fn consumer(peer: &Peer, prefetch: u32) -> Consumer {
    let session = peer.session(AcknowledgeMode::Individual).await;
    or_timeout(session.create_consumer_with_prefetch(&jobs(), prefetch))
        .await
        .unwrap()
}

async fn available(consumer: &Consumer) -> Vec<String> {
    receive_available(consumer)
        .await
        .iter()
        .map(|delivery| text(delivery).to_owned())
        .collect()
}

/// The calls of a listener.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<DeliverySummary>>>);

impl Calls {
    fn all(&self) -> Vec<DeliverySummary> {
        self.0.lock().unwrap().clone()
    }

    async fn wait_for(&self, count: usize) -> Vec<DeliverySummary> {
        wait_until(&format!("the listener has had {count} calls"), || {
            self.all().len() >= count
        })
        .await;
        self.all()
    }
}

/// Starts a listener of [`jobs`]. It fails a text that starts with "fail", and never finishes one
/// that starts with "hang".
fn listen(peer: &Peer, options: &str, concurrency: &str) -> (ListenerContainer, Calls) {
    let calls = Calls::default();
    let log = calls.clone();
    let listener = ListenerDef::new("jobs", move |delivery: Delivery| {
        log.0.lock().unwrap().push(DeliverySummary::of(&delivery));
        async move {
            if text(&delivery).starts_with("hang") {
                std::future::pending::<()>().await;
            }
            if text(&delivery).starts_with("fail") {
                Err(ListenerError::redeliver("failed"))
            } else {
                Ok(())
            }
        }
    });
    (start(listener, peer, options, concurrency), calls)
}

fn start(
    listener: ListenerDef,
    peer: &Peer,
    options: &str,
    concurrency: &str,
) -> ListenerContainer {
    let mut settings = ContainerSettings::new(
        peer.factory(options),
        jobs(),
        Arc::new(JsonConverter::new()),
    );
    settings.concurrency = concurrency.parse().unwrap();
    settings.shutdown_timeout = Duration::ZERO;
    ListenerContainer::start(listener, settings).unwrap()
}
