//! An idempotent listener whose key store fails or hangs.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::middleware::{KeyStore, async_trait};
use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use corriere_core::identity::MESSAGE_KEY;

use crate::listeners::support::Log;

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    LookupFails,
    LookupIsSlow,
    LookupHangs,
    KeyIsInvalid,
    /// Only the lookup of a key with a NUL fails.
    NulFails,
    NulHangs,
    /// The next lookup fails, as on a pool's stale connection.
    LookupFailsOnce,
    InsertFails,
    InsertHangs,
}

#[derive(Clone)]
struct Store(Arc<Mutex<Fault>>);

impl Store {
    fn fault(&self) -> Fault {
        *self.0.lock().unwrap()
    }
}

#[async_trait]
impl KeyStore for Store {
    async fn contains(&self, _: &str, key: &str) -> Result<bool, ListenerError> {
        match self.fault() {
            Fault::NulFails if key.contains('\0') => Err("invalid byte sequence".into()),
            Fault::NulHangs if key.contains('\0') => pending().await,
            Fault::NulFails | Fault::NulHangs => Ok(false),
            Fault::LookupFailsOnce => {
                *self.0.lock().unwrap() = Fault::None;
                Err("connection reset".into())
            }
            Fault::LookupFails => Err("connection refused".into()),
            Fault::LookupIsSlow => {
                tokio::time::sleep(Duration::from_millis(60)).await;
                Ok(false)
            }
            Fault::LookupHangs => pending().await,
            Fault::KeyIsInvalid => Err(ListenerError::dead_letter("the key is too long")),
            Fault::None | Fault::InsertFails | Fault::InsertHangs => Ok(false),
        }
    }

    async fn insert(&self, _: &str, _: &str) -> Result<(), ListenerError> {
        match self.fault() {
            Fault::InsertFails => Err("connection refused".into()),
            Fault::InsertHangs => pending().await,
            _ => Ok(()),
        }
    }
}

#[jms_listener(
    queue = "in",
    timeout = "20ms",
    idempotent(store = "keys"),
    redelivery(maximum_redeliveries = 0)
)]
async fn stores_keys(text: String, log: Bean<Log>) {
    log.add(text);
}

async fn start(fault: Fault) -> (RunningTestApp, Store) {
    let store = Store(Arc::new(Mutex::new(fault)));
    let keys = store.clone();
    let app = TestApp::new().listeners([stores_keys::DEF]);
    let app = app.customize(move |app| app.key_store("keys", keys.clone()));
    (app.bean(Log::default()).start().await, store)
}

fn problem(app: &RunningTestApp) -> String {
    let container = app.application().listener_registry().get("stores_keys");
    container.unwrap().status().problem().unwrap_or_default()
}

#[tokio::test]
async fn failing_lookup_costs_no_attempt_and_degrades_health() {
    for fault in [Fault::LookupFails, Fault::LookupHangs] {
        let (app, store) = start(fault).await;
        app.send("in", "order").await;
        for _ in 0..3 {
            app.idle().await.assert_empty("DLQ.in").advance(secs(1));
        }
        app.idle().await;
        assert!(problem(&app).contains("key store `keys`"));

        *store.0.lock().unwrap() = Fault::None;
        app.advance(secs(1));
        let log: Bean<Log> = app.bean_by_type();
        assert_eq!(log.wait_for(1).await, ["order"]);
        assert_eq!(problem(&app), "");
    }
}

#[tokio::test]
async fn key_that_a_working_store_refuses_costs_only_its_own_message() {
    for fault in [Fault::NulFails, Fault::NulHangs] {
        let (app, _) = start(fault).await;
        for (key, text) in [("a\0b", "bad"), ("c", "good")] {
            let send = app.template().to("in").property(MESSAGE_KEY, key);
            send.convert_and_send(text).await.unwrap();
        }
        assert_eq!(app.idle().await.dead_letters("in").await.len(), 1);
        assert_eq!(app.bean_by_type::<Bean<Log>>().all(), ["good"]);
        assert_eq!(problem(&app), "");
    }
}

#[tokio::test]
async fn single_failed_lookup_costs_no_attempt() {
    let (app, _) = start(Fault::LookupFailsOnce).await;
    app.send("in", "order").await;
    app.idle().await.assert_empty("DLQ.in").advance(secs(1));
    assert_eq!(app.bean_by_type::<Bean<Log>>().wait_for(1).await, ["order"]);
}

#[tokio::test]
async fn lookup_may_take_longer_than_a_short_timeout_of_the_handler() {
    let (app, _) = start(Fault::LookupIsSlow).await;
    app.send("in", "order").await;
    app.idle().await;
    let log: Bean<Log> = app.bean_by_type();
    assert_eq!(log.all(), ["order"]);
}

#[tokio::test]
async fn failing_insert_holds_up_no_message_and_degrades_health() {
    for fault in [Fault::InsertFails, Fault::InsertHangs] {
        let (app, _) = start(fault).await;
        for text in ["a", "b", "c"] {
            app.send("in", text).await;
        }
        app.idle().await.assert_empty("in").assert_empty("DLQ.in");
        assert!(problem(&app).contains("key store `keys`"));
    }
}

#[tokio::test]
async fn disposition_of_the_stores_error_applies() {
    let (app, _) = start(Fault::KeyIsInvalid).await;
    for text in ["a", "b", "c"] {
        app.send("in", text).await;
    }
    assert_eq!(app.idle().await.dead_letters("in").await.len(), 3);
    assert_eq!(problem(&app), "");
}

/// Cannot store the key `a`.
struct Picky(Arc<Log>);

#[async_trait]
impl KeyStore for Picky {
    async fn contains(&self, _: &str, _: &str) -> Result<bool, ListenerError> {
        Ok(false)
    }

    async fn insert(&self, _: &str, key: &str) -> Result<(), ListenerError> {
        if key == "a" {
            return Err("connection reset".into());
        }
        self.0.add(key);
        Ok(())
    }
}

#[corriere::test]
async fn failed_insert_does_not_cost_the_other_keys_of_its_batch(app: TestApp) {
    let listener = ListenerDef::new("batches", async |_: Batch<String>| {})
        .queue("in")
        .set("batch.size", 2)
        .set("batch.linger", "1h")
        .set("idempotent.key", "JMSCorrelationID")
        .set("idempotent.store", "keys");
    let stored = Arc::new(Log::default());
    let own = Arc::clone(&stored);
    let app = app.customize(move |app| app.key_store("keys", Picky(Arc::clone(&own))));
    let app = app.listeners([listener]).start().await;
    for key in ["a", "b"] {
        let send = app.template().to("in").correlation_id(key);
        send.convert_and_send(key).await.unwrap();
    }
    app.idle().await;
    assert_eq!(stored.all(), ["b"]);
}
