//! A release that does not know a subscription's changed settings would discard its backlog. A
//! store that holds such settings therefore has a newer format, and any other store does not.

use std::fs;
use std::path::Path;

use corriere_broker_store::{Fact, StoreOperation};
use corriere_core::provider::Credit;
use corriere_core::{Destination, RedeliveryOverrides, Selector};

use crate::conformance::fixtures::{unpack, write_if_missing};
use crate::conformance::harness::{Backend, RUNTIME};
use crate::durability::subscriber::{Client, create_subscriptions};
use crate::durability::support::TestEnv;

fn put(key: &str) -> [StoreOperation; 1] {
    [StoreOperation::PutFact(Fact::new(key, &b"value"[..]))]
}

/// Asserts that only a subscription's fact makes `backend` newer, and that it can be read back.
fn assert_marked(backend: &Backend, is_newer: impl Fn() -> bool) {
    let store = backend.open();
    store.write(put("will 1"));
    assert!(!is_newer());

    store.write(put("subscription 1 cd"));
    assert!(is_newer());
    let facts = backend.recover(store).opened.recovered.facts;
    let facts: Vec<_> = facts.iter().map(|it| (&*it.key, &*it.value)).collect();
    let value = &b"value"[..];
    assert_eq!(facts, [("subscription 1 cd", value), ("will 1", value)]);
}

#[test]
fn journal_writes_only_a_changed_subscription_in_a_batch_of_version_3() {
    let backend = Backend::journal();
    assert_marked(&backend, || {
        let files = fs::read_dir(backend.directory.path().join("journal/journal")).unwrap();
        // The open journal renames its spare files in the background.
        let mut segments = files
            .map(Result::unwrap)
            .filter(|file| !file.file_name().to_string_lossy().starts_with("spare-"))
            .map(|file| fs::read(file.path()).unwrap());
        segments.any(|segment| segment.chunks(512).any(|it| it.starts_with(b"CRJB\x03")))
    });
}

#[test]
fn sql_store_writes_only_a_changed_subscription_in_a_row_that_version_2_refuses() {
    let backend = Backend::sqlite();
    assert_marked(&backend, || {
        backend.query("SELECT count(*) FROM corriere_records WHERE key_bytes > length(data)") == [1]
    });
}

fn environment(directory: &Path) -> TestEnv {
    let mut env = TestEnv::on_disk();
    directory.clone_into(&mut env.options.directory);
    env
}

/// Subscribes with a topic that covers `prices`, and with a selector that nothing matches.
async fn subscribe_changed(client: &Client, is_listener: bool) {
    let opened = client.try_open("prices", |subscribe| {
        let mut overrides = RedeliveryOverrides::default();
        overrides.listener = is_listener.then(|| "on_price".into());
        subscribe.redelivery = Some(overrides);
        subscribe.destination = Destination::topic("prices,rates").unwrap();
        subscribe.selector = Some(Selector::parse("urgent").unwrap());
        subscribe.credit = Credit::Explicit;
    });
    opened.await.unwrap();
}

async fn write_change(directory: &Path) {
    let running = environment(directory).start();
    create_subscriptions(&running, "shop", &["prices"]).await;
    let client = Client::connect(&running, Some("shop")).await;
    client.publish("backlog").await;
    subscribe_changed(&client, true).await;
    client.close().await;
    running.stop();
}

#[test]
fn stored_change_keeps_its_settings_and_its_backlog() {
    write_if_missing("changed-subscription", 1, |directory| {
        RUNTIME.block_on(Box::pin(write_change(directory)));
    });
    let directory = tempfile::tempdir().unwrap();
    unpack("changed-subscription", 1, directory.path());

    RUNTIME.block_on(Box::pin(async {
        let running = environment(directory.path()).start();
        let client = Client::connect(&running, Some("shop")).await;
        // A plain consumer would replace a subscription that had lost the change.
        subscribe_changed(&client, false).await;
        let subscription = running.broker.subscription("shop", "prices").unwrap();
        assert_eq!(subscription.counts().pending, 1);
        running.stop();
    }));
}
