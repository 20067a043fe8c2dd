//! A tracked message that ends each process becomes a dead letter without a handler call.

use std::process::Command;
use std::time::Duration;

use corriere::ApplicationBuilder;
use corriere::prelude::*;
use corriere::service::{State, TrackedState};
use corriere::sql::sqlx::AnyPool;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::process::KillOnDrop;
use nix::sys::signal::{Signal, raise};

use super::{PATIENCE, postgres};
use crate::peer::Peer;

const CONFIG: &str = "CORRIERE_TEST_CRASHES_CONFIG";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ and PostgreSQL; run `cargo xtask interop`"]
async fn row_fails_before_its_crashing_message_is_a_dead_letter_on_rabbitmq() {
    let peer = Peer::rabbitmq();
    row_fails_before_the_letter(&peer, 0, "may crash its consumers").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java, ActiveMQ and PostgreSQL; run `cargo xtask interop`"]
async fn row_fails_before_its_crashing_message_is_a_dead_letter_on_activemq() {
    let peer = Peer::activemq();
    row_fails_before_the_letter(&peer, 0, "redelivery limit exceeded").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs RabbitMQ and PostgreSQL; run `cargo xtask interop`"]
async fn row_fails_before_its_crashing_stored_retry_is_a_dead_letter() {
    let peer = Peer::rabbitmq();
    row_fails_before_the_letter(&peer, 1, "its process ended repeatedly").await;
}

async fn crash(failures: u32, delivery: Delivery) -> Result<(), ListenerError> {
    if delivery.delivery_count() > failures {
        raise(Signal::SIGKILL).unwrap();
    }
    Err("not yet".into())
}

fn builder(config: &str) -> ApplicationBuilder {
    application_builder(config).listeners([ListenerDef::new("crash", crash)])
}

/// The handler returns `failures` errors, and then crashes.
async fn row_fails_before_the_letter(peer: &Peer, failures: u32, error: &str) {
    let queue = peer.queue("crashing");
    let config = format!(
        "[connection_factories.default]\nurl = '{}'\n[data_sources.db]\nurl = '{}'\n\
         lease = '1s'\n[listeners.crash]\nqueue = '{}'\n\
         redelivery = {{ maximum_redeliveries = 1, initial_delay = '9s', non_blocking = true }}",
        peer.url(),
        postgres(),
        queue.name(),
    );
    let idle = builder(&config).set("listeners.crash.auto_start", false);
    let app = or_timeout(idle.start()).await.unwrap();
    let template = app.template().unwrap();
    let pool: AnyPool = app.bean("db").unwrap();
    let mut transaction = pool.begin_write().await.unwrap();
    let send = template.to(queue.name()).tracked();
    let id = send.convert_and_send_in(&mut transaction, &failures).await;
    transaction.commit().await.unwrap();

    let spawn = || {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "job_features::crashes::child_main", "--ignored"]);
        KillOnDrop(command.env(CONFIG, &config).spawn().unwrap())
    };
    let listener = app.service().listener("crash").unwrap();
    let letters = listener.messages(State::Dead);
    let restart_until_the_letter = async {
        let mut child = spawn();
        while letters.causes().await.unwrap().messages == 0 {
            if let Some(status) = child.0.try_wait().unwrap() {
                assert_eq!(status.code(), None);
                child = spawn();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(PATIENCE, restart_until_the_letter)
        .await
        .expect("the message is never dead-lettered");

    let status = app.service().tracked(id.unwrap()).status().await;
    let status = status.unwrap().unwrap();
    assert_eq!(status.state, TrackedState::Failed);
    let recorded = status.error.unwrap();
    assert!(recorded.contains(error), "{recorded}");
    or_timeout(app.stop()).await;
}

/// Not a test, but the process that crashes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(config) = std::env::var(CONFIG) else {
        return;
    };
    let _app = or_timeout(builder(&config).start()).await.unwrap();
    tokio::time::sleep(PATIENCE).await;
}
