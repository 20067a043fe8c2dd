//! Tests the HTTP API of the service's console. Those for sagas are in `sagas`.

mod access;
mod cancelling;
mod conditions;
mod dead_letters;
mod full_store;
mod hostile;
mod instances;
mod jobs;
mod messages;
mod pages;

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::prelude::*;
use corriere_tests::admin_client::{AdminClient, with_console};
use serde_json::Value;

/// Whether the payment gateway is down.
struct Outage(AtomicBool);

#[jms_listener(
    id = "charge",
    queue = "payments",
    send_to = "receipts",
    redelivery(maximum_redeliveries = 0)
)]
async fn charge(payment: Value, outage: Bean<Outage>) -> anyhow::Result<Value> {
    let id = &payment["id"];
    anyhow::ensure!(payment["card"].is_string(), "payment {id} has no card");
    anyhow::ensure!(
        !outage.0.load(Ordering::SeqCst),
        "the gateway refused payment {id}"
    );
    Ok(payment)
}

/// Returns an application with the listener `charge`, whose gateway is down.
fn payments() -> corriere::ApplicationBuilder {
    Application::without_config()
        .listeners([charge::DEF])
        .bean(Outage(AtomicBool::new(true)))
}

async fn start(builder: corriere::ApplicationBuilder) -> (Application, AdminClient) {
    let app = with_console(builder).start().await.unwrap();
    let client = AdminClient::console(&app);
    (app, client)
}

fn encoded(text: &Value) -> String {
    text.as_str()
        .unwrap()
        .bytes()
        .map(|byte| format!("%{byte:02X}"))
        .collect::<Vec<_>>()
        .concat()
}
