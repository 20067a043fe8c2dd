//! Tests for starting and stopping listeners. Also tests two features of the test kit: idle
//! detection and fake beans.

use corriere::listener_container::{ContainerError, ContainerState};
use corriere::prelude::*;

use crate::listeners::support::{Fixture, Log, queue, wait_until};

#[jms_listener(queue = "in", auto_start = false)]
async fn controlled() {}

#[corriere::test]
async fn listener_can_be_started_paused_resumed_and_stopped_by_id(app: TestApp) {
    let app = app.listeners([controlled::DEF]).start().await;
    let registry = app.application().listener_registry();
    let listener = app.application().service().listener("controlled").unwrap();
    let send_and_count = async || {
        app.send("in", "text").await;
        app.settled(controlled::DEF).await.acked().count()
    };
    for handled in [0, 4] {
        assert_eq!(send_and_count().await, handled);
        registry.start("controlled").await.unwrap();
        assert_eq!(send_and_count().await, handled + 2);
        listener.pause().await.unwrap();
        assert_eq!(send_and_count().await, handled + 2);
        listener.resume().await.unwrap();
        assert_eq!(send_and_count().await, handled + 4);
        assert!(registry.stop("controlled").await.unwrap().is_clean());
    }
    assert!(matches!(
        registry.start("other").await,
        Err(ContainerError::Unknown { .. })
    ));

    // A restart does not end the pause.
    listener.pause_as("ada").await.unwrap();
    registry.start("controlled").await.unwrap();
    assert_eq!(send_and_count().await, 8);
    assert!(listener.is_paused().await.unwrap());
    assert_eq!(
        registry
            .get("controlled")
            .unwrap()
            .status()
            .hold
            .unwrap()
            .description,
        "paused by ada"
    );
    let container = registry.get("controlled").unwrap();
    app.into_application().stop().await;
    assert!(matches!(
        container.restart().await,
        Err(ContainerError::Stopped { .. })
    ));
}

#[tokio::test]
async fn container_stops_after_its_last_recovery_attempt() {
    let fixture = Fixture::new().await;
    let container = fixture
        .start_with(controlled::DEF, |settings| {
            settings.options.maximum_recovery_attempts = Some(2);
        })
        .await;
    fixture.broker.stop();
    wait_until("the container stops", || {
        container.status().state == ContainerState::Stopped
    })
    .await;
    assert!(container.status().problem().is_some());
}

#[jms_listener(id = "upstream", queue = "upstream", phase = 1)]
#[jms_listener(id = "downstream", queue = "downstream")]
async fn phased(text: String, log: Bean<Log>) {
    log.add(text);
    log.pass_gate().await;
}

#[corriere::test]
async fn lower_phase_listeners_keep_running_until_higher_phase_listeners_have_stopped(
    app: TestApp,
) {
    let app = app
        .listeners(phased::DEFS)
        .bean(Log::default())
        .start()
        .await;
    let (registry, log) = (
        app.application().listener_registry(),
        app.bean_by_type::<Bean<Log>>(),
    );
    let _broker = app.broker().clone();
    app.send("upstream", "text").await;
    log.wait_for(1).await;
    let stopping = tokio::spawn(app.into_application().stop());
    let state = |id| registry.get(id).unwrap().status().state;
    wait_until("the higher phase is stopping", || {
        state("upstream") == ContainerState::Stopping
    })
    .await;
    assert_eq!(state("downstream"), ContainerState::Running);
    log.gate.add_permits(1);
    assert!(stopping.await.unwrap().is_clean());
}

#[corriere::test]
async fn polling_listener_holds_only_the_message_that_it_is_processing(app: TestApp) {
    let app = app
        .listeners([phased::UPSTREAM.set("prefetch", "0")])
        .bean(Log::default())
        .start()
        .await;
    for _ in 0..3 {
        app.send("upstream", "text").await;
    }
    app.bean_by_type::<Bean<Log>>().wait_for(1).await;
    assert_eq!(
        app.broker().counts(&queue("upstream")).unwrap().in_flight,
        1
    );
}

#[jms_listener(topic = "chat", send_to = "topic://chat", no_local = true)]
async fn echoing(hops: u32) -> Option<u32> {
    hops.checked_sub(1)
}

#[corriere::test]
async fn listener_with_no_local_set_does_not_receive_its_own_replies(app: TestApp) {
    let app = app.listeners([echoing::DEF]).start().await;
    app.send("topic://chat", &5).await;
    app.settled(echoing::DEF).await.acked().times(1);
}

#[jms_listener(id = "ping", queue = "ping", send_to = "pong")]
#[jms_listener(id = "pong", queue = "pong", send_to = "ping")]
async fn rally(hops: u32, log: Bean<Log>) -> Option<u32> {
    tokio::time::sleep(std::time::Duration::from_millis(3)).await;
    log.add("hop");
    hops.checked_sub(1)
}

#[corriere::test]
async fn test_app_is_not_idle_while_messages_move_between_listeners(app: TestApp) {
    let app = app
        .listeners(rally::DEFS)
        .bean(Log::default())
        .start()
        .await;
    app.send("ping", &19).await;
    assert_eq!(app.idle().await.bean_by_type::<Bean<Log>>().all().len(), 20);
}

#[derive(Clone)]
struct Gateway(&'static str);

#[corriere::bean(type = "gateway")]
fn connect_gateway() -> Gateway {
    panic!("the constructor of a replaced bean must not run")
}

#[corriere::test]
async fn fake_bean_replaces_a_configured_bean_by_name_or_by_type(app: TestApp) {
    let app = app
        .set("beans.primary.type", "gateway")
        .set("beans.backup.type", "gateway");
    let app = app
        .bean(Gateway("by type"))
        .named_bean("backup", Gateway("by name"))
        .start()
        .await;
    assert_eq!(
        ["primary", "backup"].map(|name| app.bean::<Gateway>(name).0),
        ["by type", "by name"]
    );
}
