//! Tests of the MQTT acceptor. The rules for sessions, wills and retained messages are tested in
//! the broker.

mod client;
mod messages;
mod restart;
mod sessions;

use std::sync::atomic::{AtomicU64, Ordering};

use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere_tests::application_helpers::start_application;

/// Starts a broker that listens on `scheme` and has the further `keys`. Also returns its URL.
async fn start(scheme: &str, keys: &str) -> (Application, String) {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    let number = NUMBER.fetch_add(1, Ordering::Relaxed);
    start_named(&format!("mqtt-{number}"), scheme, keys).await
}

/// Like [`start`], for a broker that is restarted: it finds its store by its name.
async fn start_named(name: &str, scheme: &str, keys: &str) -> (Application, String) {
    let config = format!("[broker]\nname = '{name}'\nlisten = ['{scheme}://127.0.0.1:0']\n{keys}");
    let app = Box::pin(start_application(&config)).await;
    let url = app.listen_urls()[0].clone();
    (app, url)
}
