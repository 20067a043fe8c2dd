//! Tests health checks and `Application::run_with`.

use std::sync::atomic::{AtomicU32, Ordering};

use corriere::core::ConnectionFactory;
use corriere::listener::ListenerDef;
use corriere::observability::HealthStatus::{self, Degraded, Down, Up};
use corriere::observability::{Health, HealthReport};
use corriere::prelude::*;
use corriere_container::internal::SuspendInternals;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::fault_proxy::FaultProxy;
use tokio::sync::Notify;

use crate::application;

/// Polls until the health checks report the given `liveness` and `readiness` statuses. Returns the
/// readiness report.
async fn wait_for(
    health: &Health,
    liveness: HealthStatus,
    readiness: HealthStatus,
) -> HealthReport {
    or_timeout(async {
        loop {
            let report = health.readiness().await;
            if (health.liveness().status, report.status) == (liveness, readiness) {
                return report;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    })
    .await
}

async fn remote_broker(name: &str) -> (Application, FaultProxy) {
    let builder = application("[broker]\nlisten = ['tcp://127.0.0.1:0']").set("broker.name", name);
    let broker = builder.listeners([]).start().await.unwrap();
    let proxy = FaultProxy::start(&broker.listen_urls()[0]).await;
    (broker, proxy)
}

fn idle_listener() -> ListenerDef {
    ListenerDef::new("work", async |_: Message| {}).queue("work")
}

#[tokio::test]
async fn stalled_handler_degrades_health_but_a_paused_listener_does_not() {
    let listener = ListenerDef::new("work", async |gate: Bean<Notify>| gate.notified().await);
    let app = application("[broker]\nname = 'health-stall'")
        .listeners([listener.queue("work").set("stall_threshold", "10ms")])
        .bean(Notify::new());
    let app = app.start().await.unwrap();
    let health = app.health();
    assert_eq!(health.readiness().await.status, Up);

    app.template()
        .unwrap()
        .convert_and_send_to("work", "stall")
        .await
        .unwrap();
    let report = wait_for(&health, Degraded, Degraded).await;
    assert!(
        report.components["listeners.work"]
            .detail
            .as_ref()
            .unwrap()
            .contains("stall_threshold")
    );

    app.service()
        .listener("work")
        .unwrap()
        .pause()
        .await
        .unwrap();
    app.bean_by_type::<Bean<Notify>>().unwrap().notify_one();
    wait_for(&health, Up, Up).await;
    app.stop().await;
    assert!(health.liveness().is_down());
}

#[tokio::test]
async fn broker_outage_fails_readiness_but_not_liveness() {
    let (broker, proxy) = remote_broker("health-outage").await;
    // The listener holds the client id, so the check can connect only without it.
    let url = format!("{}?jms.clientID=exclusive", proxy.url());
    let app = application("")
        .url(url)
        .listeners([idle_listener()])
        .start()
        .await
        .unwrap();
    wait_for(&app.health(), Up, Up).await;
    proxy.go_offline();
    wait_for(&app.health(), Degraded, Down).await;
    proxy.set_target(&broker.listen_urls()[0]);
    wait_for(&app.health(), Up, Up).await;
}

#[tokio::test]
async fn readiness_check_opens_no_connection_while_the_application_has_one() {
    static LOGINS: AtomicU32 = AtomicU32::new(0);
    let (_broker, proxy) = remote_broker("health-connected").await;
    let factory = ConnectionFactory::from_url(&proxy.url())
        .unwrap()
        .with_credentials("shop", "secret");
    let factory = factory.with_password_source(async || {
        LOGINS.fetch_add(1, Ordering::Relaxed);
        Ok::<_, String>("secret".to_owned())
    });
    let builder = application("")
        .connection_factory("default", factory)
        .listeners([idle_listener()]);
    let app = builder.start().await.unwrap();
    wait_for(&app.health(), Up, Up).await;
    let logins = LOGINS.load(Ordering::Relaxed);
    assert_ne!(logins, 0);
    assert_eq!(app.health().readiness().await.status, Up);
    assert_eq!(LOGINS.load(Ordering::Relaxed), logins);
}

#[tokio::test]
async fn liveness_is_up_during_an_outage_if_the_listener_is_paused_or_stopped() {
    let (_broker, proxy) = remote_broker("health-stop").await;
    proxy.go_offline();
    let app = application("")
        .url(proxy.url())
        .listeners([idle_listener()])
        .start()
        .await
        .unwrap();
    let container = app.listener_registry().get("work").unwrap();
    or_timeout(async {
        while container.status().connection_error.is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    })
    .await;
    container.pause().unwrap();
    assert_eq!(app.health().liveness().status, Up);
    container.stop().await;
    assert_eq!(app.health().liveness().status, Up);
}

#[tokio::test]
async fn liveness_check_fails_when_a_listener_gives_up_reconnecting() {
    let (_broker, proxy) = remote_broker("health-give-up").await;
    proxy.go_offline();
    let listener = idle_listener().set("maximum_recovery_attempts", "1");
    let app = application("")
        .url(proxy.url())
        .listeners([listener])
        .start()
        .await
        .unwrap();
    wait_for(&app.health(), Down, Down).await;
}

#[tokio::test]
async fn readiness_check_times_out_if_the_broker_does_not_respond() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let builder = application("[management]\nhealth_timeout = '20ms'").set(
        "connection_factories.main.url",
        format!("tcp://{}", silent.local_addr().unwrap()),
    );
    let app = builder.listeners([]).start().await.unwrap();
    let report = wait_for(&app.health(), Up, Down).await;
    assert!(
        report.components["connection_factories.main"]
            .detail
            .as_ref()
            .unwrap()
            .contains("health_timeout")
    );
}

#[tokio::test]
async fn application_stops_with_an_error_if_the_service_passed_to_run_with_fails() {
    let app = application("[broker]\nname = 'failing-service'")
        .listeners([])
        .start()
        .await
        .unwrap();
    let health = app.health();
    let result = or_timeout(app.run_with(|_shutdown| async { Err("port is in use") })).await;
    assert_eq!(
        result.unwrap_err().to_string(),
        "the service failed: port is in use"
    );
    assert!(health.liveness().is_down());
}

#[tokio::test]
async fn health_recovers_when_the_brokers_own_tool_deletes_the_only_failing_message() {
    let recovers = async |name: &str, is_remote: bool| {
        let server = format!(
            "[broker]\nname = '{name}'\nlisten = ['tcp://127.0.0.1:0']\nredelivery.initial_delay = '1h'"
        );
        let server = application(&server).listeners([]).start().await.unwrap();
        let url = if is_remote {
            server.listen_urls().remove(0)
        } else {
            format!("vm://{name}")
        };
        let fail = async || Err::<(), _>(std::io::Error::other("refused"));
        let listener = ListenerDef::new("mail", fail).queue("mail");
        let app = Application::without_config()
            .url(url)
            .listeners([listener.set("stall_threshold", "1s")])
            .start()
            .await
            .unwrap();

        let template = app.template().unwrap();
        template.convert_and_send_to("mail", "bad").await.unwrap();
        let container = app.listener_registry().get("mail").unwrap();
        wait_until("it has failed", || container.status().failed == 1).await;
        wait_for(&app.health(), Degraded, Degraded).await;
        // The listener looks for the message every five seconds, and must find it.
        tokio::time::sleep(secs(6)).await;
        assert!(container.status().hold.is_some(), "{name}");

        let queue = server.broker().unwrap().queue("mail").unwrap();
        queue.purge(|_| true).await.unwrap();
        assert_eq!(queue.counts().pending, 0);
        wait_for(&app.health(), Up, Up).await;
        app.stop().await;
        server.stop().await;
    };
    tokio::join!(
        recovers("deleted-locally", false),
        recovers("deleted-remotely", true)
    );
}
