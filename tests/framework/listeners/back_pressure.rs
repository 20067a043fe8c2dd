//! A healthy message whose handler meets a full destination.

use corriere::prelude::*;

#[corriere::test]
async fn message_keeps_its_place_when_the_broker_crashes_during_its_delay(app: TestApp) {
    let forward = ListenerDef::new("forward", async |number: u32| number).queue("in").set("send_to", "out");
    let app = app.config("broker.policies.out = { queue = 'out', max_messages = 1, full_policy = 'fail' }");
    let app = app.listeners(forward.clone()).start().await;
    app.send("out", &0).await;
    app.send("in", &1).await;
    app.settled(forward.clone()).await.delayed().times(1);
    app.send("in", &2).await;
    assert_eq!(app.take_one::<u32>("out").await, 0);
    app.settled(forward).await;

    assert_eq!(app.crash().await.take_one::<u32>("out").await, 1);
}
