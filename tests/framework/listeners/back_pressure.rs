//! A healthy message whose handler meets a full destination.

use corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;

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

#[corriere::test]
async fn reply_timeout_costs_an_attempt_only_if_the_broker_has_accepted_the_request(app: TestApp) {
    let ask = ListenerDef::new("ask", async |number: u32, template: Bean<JmsTemplate>| {
        template.to("questions").convert_send_and_receive::<_, u32>(&number).await.map(drop)
    });
    let ask = ask.queue("in");
    let app = app.config(
        "[broker]
        send_timeout = '1h'
        redelivery.maximum_redeliveries = 0
        policies.questions = { queue = 'questions', max_messages = 1 }",
    );
    let app = app.listeners(ask.clone()).start().await;
    let container = app.application().container("ask").unwrap();
    // A handler may use twice the limit, so the first request fits and the second is blocked.
    app.send("questions", &0).await;
    for number in 1..=2 {
        app.send("in", &number).await;
        app.settled(ask.clone()).await;
        app.advance(secs(30));
        wait_until("the request has timed out", || container.status().failed == number).await;
    }
    let stats = app.settled(ask).await;
    stats.dead_lettered().times(1).delayed().times(1);
    assert!(stats.failures()[1].ends_with("has not accepted the request"), "{:?}", stats.failures());
}
