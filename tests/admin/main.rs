//! Tests of the admin API, through HTTP requests to a running application.

#![allow(clippy::unwrap_used, reason = "a panic in a helper fails the test")]

mod backup;
mod invalid;
mod messages;
mod monitoring;
mod scheduled;
mod security;

use corriere::Application;
use corriere_core::{AcknowledgeMode, Session};
use corriere_tests::admin_client::{AdminClient, admin_application};
use corriere_tests::broker_helpers::vm_connection;

async fn start(config: &str) -> (Application, AdminClient) {
    let app = admin_application(config).start().await.unwrap();
    let client = AdminClient::new(&app);
    (app, client)
}

/// Opens a `CLIENT_ACKNOWLEDGE` session on a new in-process connection with the given URL options.
async fn session(app: &Application, options: &str) -> Session {
    vm_connection(app.broker().unwrap(), options).await.create_session(AcknowledgeMode::Client).await.unwrap()
}
