//! Tests a recurring job that ends its process in every run.
//!
//! After each crash, the job's message waits for the lease of the crashed run. That wait must not
//! hide the crash.

use std::process::{self, Command};
use std::time::Duration;

use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere_tests::application_helpers::{DeadLettersOf, application_builder};
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::nats::Nats;
use corriere_tests::process::KillOnDrop;
use futures_util::future::join_all;

use super::{CHILD_CONFIG, HOUR, Service, in_postgres, kafka_url};
use crate::peer::{Peer, shared_postgres};

fn crashing_job() -> ListenerDef {
    async fn crash() {
        process::exit(1);
    }
    ListenerDef::new("hooks", crash)
        .set("cron", "0 0 29 2 *")
        .set("redelivery.maximum_redeliveries", "1")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Ok(config) = std::env::var(CHILD_CONFIG) else {
        return;
    };
    let builder = application_builder(&config).listeners([crashing_job()]);
    let _app = builder.start().await.unwrap();
    tokio::time::sleep(HOUR).await;
}

/// Restarts the service after each crash, until `observer` finds the dead letter.
async fn restart_until_dead_letter(service: &Service, observer: &Application, max_crashes: u32) {
    for crashes in 0..=max_crashes {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let test = "stored_retries::crashing_job::child_main";
        command
            .args(["--exact", test, "--ignored"])
            .env(CHILD_CONFIG, &service.config);
        let mut child = KillOnDrop(command.stdout(process::Stdio::null()).spawn().unwrap());
        let is_dead_letter = or_timeout(async {
            while child.0.try_wait().unwrap().is_none() {
                let letters = observer.service().dead("hooks").causes().await;
                if letters.is_ok_and(|letters| letters.messages > 0) {
                    return true;
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            false
        });
        if is_dead_letter.await {
            let factory = service.config.lines().next().unwrap();
            println!("{factory}: a dead letter after {crashes} crashes");
            return assert!(crashes > 0, "the job has never run");
        }
    }
    panic!("the job keeps crashing in this service: {}", service.config);
}

fn service_with_short_leases(broker: &str, stores_retries: bool) -> Service {
    let mut service = Service::new(broker, &in_postgres);
    service.config += &format!("lease = '1s'\nstore_retries = {stores_retries}");
    service
}

/// The job begins as a stored retry with one attempt left. Two crashes use up that attempt.
async fn crash_with_stored_retries(broker: &str) {
    let service = service_with_short_leases(broker, true);
    let observer = crashing_job().set("auto_start", "false");
    let running = service.start(observer).await;
    running.add_due(&service, Message::from_text("1")).await;
    restart_until_dead_letter(&service, &running.app, 2).await;
    or_timeout(running.app.stop()).await;
}

/// A broker that counts only deliveries needs about 20 crashes to find their cause.
async fn crash_without_stored_retries(broker: &str, max_crashes: u32) {
    let service = service_with_short_leases(broker, false);
    let observer = crashing_job().set("auto_start", "false");
    let builder = application_builder(&service.config).listeners([observer]);
    let app = or_timeout(Box::pin(builder.start())).await.unwrap();
    let template = app.template().unwrap();
    let send = template.convert_and_send_to(&*service.queue, &1);
    send.await.unwrap();
    restart_until_dead_letter(&service, &app, max_crashes).await;
    or_timeout(app.stop()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn stored_job_that_crashes_becomes_a_dead_letter() {
    let nats = Nats::start(1, "");
    Box::pin(crash_with_stored_retries(&nats.url())).await;
}

/// The provider counts a suspect's crashes itself, from about the twelfth delivery.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask release-check slow`"]
async fn job_that_crashes_becomes_a_dead_letter_on_nats_alone() {
    let nats = Nats::start(1, "");
    let url = format!("{}?nats.ackWait=2000", nats.url());
    Box::pin(crash_without_stored_retries(&url, 18)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs every broker; run `cargo xtask release-check slow`"]
async fn job_that_crashes_becomes_a_dead_letter_on_the_other_brokers() {
    let corriere = Peer::corriere().await;
    let postgres = shared_postgres().create_unique();
    let activemq = Peer::activemq();
    let rabbitmq = Peer::rabbitmq();
    let kafka = kafka_url();

    let cannot_delay = [&kafka, activemq.url(), rabbitmq.url()];
    let all = cannot_delay.into_iter().chain([corriere.url(), &postgres]);
    tokio::join!(
        join_all(cannot_delay.map(crash_with_stored_retries)),
        join_all(all.map(|broker| crash_without_stored_retries(broker, 30)))
    );
}
