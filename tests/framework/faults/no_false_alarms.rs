//! Correct services of every kind, whose ordinary tests must pass with `faults`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use corriere_tests::application_helpers::DeadLettersOf;

use super::{DATABASE, Effects, SEPARATE_TEMPLATE, drain, repeat};

#[test]
#[ignore = "runs each test 100 times"]
fn correct_services_of_every_kind_pass_with_faults_100_times() {
    repeat(&[
        concurrent_workers,
        batches,
        group_keeps_its_order,
        request_from_the_test,
        request_from_a_handler,
        retry_waits_for_its_delay,
        last_attempt_ends_in_a_dead_letter,
        test_retries_a_dead_letter,
        handler_repeats_its_own_send,
        handler_times_out,
        rate_limit_is_not_used_up,
        job_with_an_inbox,
        job_without_a_database,
        chain_of_inboxes_on_kafka,
        durable_subscription_over_tcp,
        subscription_that_is_not_durable,
        blocking_handler,
        template_of_the_test_outlasts_a_crash,
        test_has_faults_and_crashes_of_its_own,
    ]);
}

fn forward(id: &str) -> ListenerDef {
    ListenerDef::new(id, async |number: i64| number)
        .queue("in")
        .set("ack", "transacted")
        .set("send_to", "out")
}

#[corriere::test(faults)]
async fn concurrent_workers(app: TestApp) {
    let listener = forward("forward").set("concurrency", "3");
    let app = app.listeners([listener.clone()]).start().await;
    for number in 1..=3 {
        app.send("in", &number).await;
    }
    let mut numbers = drain::<i64>(&app, "out").await;
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 2, 3]);
    app.settled(listener)
        .await
        .acked()
        .times(3)
        .failed()
        .times(0);
}

#[jms_listener(queue = "in", batch(size = 2, linger = "1ms"))]
async fn store_batch(numbers: Batch<i64>, stored: Bean<Effects>) {
    stored.0.lock().unwrap().extend(numbers.iter());
}

#[corriere::test(faults)]
async fn batches(app: TestApp) {
    let app = app
        .listeners([store_batch::DEF])
        .bean(Effects::default())
        .start()
        .await;
    for number in 1..=3 {
        app.send("in", &number).await;
    }
    app.settled(store_batch::DEF)
        .await
        .acked()
        .times(3)
        .failed()
        .times(0);
    assert_eq!(BTreeSet::from_iter(Effects::of(&app)), [1, 2, 3].into());
}

#[corriere::test(faults)]
async fn group_keeps_its_order(app: TestApp) -> Result<(), TemplateError> {
    let app = app
        .listeners([forward("forward").set("concurrency", "2")])
        .start()
        .await;
    for number in 1..=3 {
        app.template()
            .to("in")
            .group("customer")
            .convert_and_send(&number)
            .await?;
    }
    assert_eq!(drain::<i64>(&app, "out").await, [1, 2, 3]);
    Ok(())
}

fn double() -> ListenerDef {
    ListenerDef::new("double", async |number: i64| number * 2).queue("double")
}

#[corriere::test(faults)]
async fn request_from_the_test(app: TestApp) -> anyhow::Result<()> {
    let app = app.listeners([double()]).start().await;
    for (number, template) in [
        (1, app.template().clone()),
        (2, app.application().template()?),
    ] {
        let doubled: i64 = template
            .to("double")
            .convert_send_and_receive(&number)
            .await?;
        assert_eq!(doubled, number * 2);
    }
    Ok(())
}

#[jms_listener(queue = "in", ack = "transacted", send_to = "out")]
async fn ask_for_double(number: i64, template: Bean<JmsTemplate>) -> Result<i64, TemplateError> {
    template
        .to("double")
        .convert_send_and_receive(&number)
        .await
}

#[corriere::test(faults)]
async fn request_from_a_handler(app: TestApp) {
    let app = app.listeners([ask_for_double::DEF, double()]).start().await;
    app.send("in", &21).await;
    assert_eq!(app.take_one::<i64>("out").await, 42);
    app.idle().await.assert_empty("out");
}

#[jms_listener(queue = "in", ack = "transacted", send_to = "out")]
async fn fail_once(number: i64, has_failed: Bean<AtomicBool>) -> Result<i64, ListenerError> {
    if has_failed.swap(true, Ordering::Relaxed) {
        Ok(number)
    } else {
        Err(ListenerError::retry_after(secs(60), "not yet"))
    }
}

#[corriere::test(faults)]
async fn retry_waits_for_its_delay(app: TestApp) {
    let app = app
        .listeners([fail_once::DEF])
        .bean(AtomicBool::new(false))
        .start()
        .await;
    app.send("in", &7).await;
    app.settled(fail_once::DEF)
        .await
        .failed()
        .times(1)
        .delayed()
        .times(1);

    app.advance(secs(59));
    app.idle().await.assert_empty("out");
    app.advance(secs(1));
    assert_eq!(drain::<i64>(&app, "out").await, [7]);
}

#[jms_listener(queue = "in", redelivery(maximum_redeliveries = 1))]
async fn send_and_fail(number: i64, template: Bean<JmsTemplate>) -> anyhow::Result<()> {
    template.convert_and_send_to("attempts", &number).await?;
    anyhow::bail!("always fails")
}

#[corriere::test(faults)]
async fn last_attempt_ends_in_a_dead_letter(app: TestApp) {
    let app = app.listeners([send_and_fail::DEF]).start().await;
    app.send("in", &7).await;
    app.settled(send_and_fail::DEF)
        .await
        .failed()
        .times(1)
        .dead_lettered()
        .times(0);

    app.advance(secs(10));
    app.settled(send_and_fail::DEF).await.failed().times(2);
    assert_eq!(app.dead_letters("in").await.len(), 1);
}

#[corriere::test(faults)]
async fn test_retries_a_dead_letter(app: TestApp) {
    let refuse_once = async |number: i64, has_failed: Bean<AtomicBool>| {
        if has_failed.swap(true, Ordering::Relaxed) {
            Ok(number)
        } else {
            Err(ListenerError::dead_letter("no"))
        }
    };
    let listener = ListenerDef::new("refuse_once", refuse_once)
        .queue("in")
        .set("send_to", "out");
    let app = app
        .listeners([listener])
        .bean(AtomicBool::new(false))
        .start()
        .await;
    app.send("in", &1).await;
    app.send("in", &2).await;
    let letters = app.idle().await.application().service();
    assert_eq!(
        letters.dead("refuse_once").retry().await.unwrap().succeeded,
        1
    );
    assert_eq!(
        BTreeSet::from_iter(drain::<i64>(&app, "out").await),
        [1, 2].into()
    );
}

#[jms_listener(queue = "in")]
async fn send_until_confirmed(number: i64, template: Bean<JmsTemplate>) {
    while template.convert_and_send_to("out", &number).await.is_err() {}
}

#[corriere::test(faults)]
async fn handler_repeats_its_own_send(app: TestApp) {
    let app = app
        .config(SEPARATE_TEMPLATE)
        .listeners([send_until_confirmed::DEF])
        .start()
        .await;
    app.send("in", &7).await;
    assert!(drain::<i64>(&app, "out").await.contains(&7));
}

#[jms_listener(queue = "in", timeout = "500ms", redelivery(maximum_redeliveries = 0))]
async fn hang_on_zero(number: i64) {
    if number == 0 {
        tokio::time::sleep(Duration::from_secs(3600)).await;
    }
}

#[corriere::test(faults)]
async fn handler_times_out(app: TestApp) {
    let app = app.listeners([hang_on_zero::DEF]).start().await;
    app.send("in", &1).await;
    app.send("in", &0).await;
    app.settled(hang_on_zero::DEF)
        .await
        .acked()
        .times(1)
        .dead_lettered()
        .times(1);
}

#[jms_listener(
    queue = "in",
    ack = "transacted",
    send_to = "out",
    rate_limit(messages = 1, per = "1h")
)]
async fn once_an_hour(number: i64) -> i64 {
    number
}

#[corriere::test(faults)]
async fn rate_limit_is_not_used_up(app: TestApp) {
    // A new process has a new allowance.
    let app = app
        .without_fault("crash")
        .listeners([once_an_hour::DEF])
        .start()
        .await;
    app.send("in", &1).await;
    app.send("in", &2).await;
    assert_eq!(drain::<i64>(&app, "out").await, [1]);
    app.advance(secs(3600));
    assert_eq!(drain::<i64>(&app, "out").await, [2]);
}

#[corriere::test(faults)]
async fn job_with_an_inbox(app: TestApp) {
    let job = ListenerDef::new("tick", async |_: Inbox| 7)
        .set("every", "1h")
        .set("send_to", "ticks");
    let app = app.config(DATABASE).listeners([job]).start().await;
    app.advance(secs(3600));
    assert_eq!(drain::<i64>(&app, "ticks").await, [7]);
}

#[corriere::test(faults)]
async fn job_without_a_database(app: TestApp) {
    let job =
        ListenerDef::new("tick", async |ticks: Bean<Effects>| ticks.add_once(7)).set("every", "1h");
    let app = app.listeners([job]).bean(Effects::default()).start().await;
    app.advance(secs(3600));
    assert_eq!(Effects::of(app.idle().await), [7]);
}

#[corriere::test(faults)]
async fn chain_of_inboxes_on_kafka(app: TestApp) {
    let step = |from: &str, to: &str| {
        ListenerDef::new(from, async |number: i64, _: Inbox| number + 1)
            .queue(from)
            .set("send_to", to)
    };
    let app = app
        .config(DATABASE)
        .provider("kafka")
        .listeners([step("a", "b"), step("b", "c")])
        .start()
        .await;
    app.send("a", &0).await;
    assert_eq!(drain::<i64>(&app, "c").await, [2]);
}

#[corriere::test(faults)]
async fn durable_subscription_over_tcp(app: TestApp) {
    let listener = forward("audit")
        .topic("news")
        .set("durable", "true")
        .set("client_id", "shop");
    let app = app.over_tcp().listeners([listener]).start().await;
    app.send("topic://news", &1).await;
    app.send("topic://news", &2).await;
    assert_eq!(app.take_one::<i64>("out").await, 1);
    assert_eq!(app.take_one::<i64>("out").await, 2);
    app.idle().await.assert_empty("out");
}

#[corriere::test(faults)]
async fn subscription_that_is_not_durable(app: TestApp) {
    let app = app
        .listeners([forward("ticker").topic("news")])
        .start()
        .await;
    app.send("topic://news", &1).await;
    assert_eq!(app.take_one::<i64>("out").await, 1);
}

#[jms_listener(queue = "in", ack = "transacted", send_to = "out")]
fn forward_on_a_thread(number: i64) -> i64 {
    number
}

#[corriere::test(faults)]
async fn blocking_handler(app: TestApp) {
    let app = app.listeners([forward_on_a_thread::DEF]).start().await;
    app.send("in", &7).await;
    assert_eq!(drain::<i64>(&app, "out").await, [7]);
}

#[corriere::test(faults)]
async fn test_has_faults_and_crashes_of_its_own(app: TestApp) {
    let app = app.listeners([forward("forward")]).start().await;
    app.fail_next_send("out");
    app.send("in", &1).await;
    app.idle().await.assert_empty("out");

    let app = app.crash().await;
    app.advance(secs(10));
    app.idle().await.drop_connections();
    app.send("in", &2).await;
    assert_eq!(drain::<i64>(&app, "out").await, [1, 2]);
}

#[corriere::test(faults)]
async fn template_of_the_test_outlasts_a_crash(app: TestApp) {
    let app = app
        .config(SEPARATE_TEMPLATE)
        .listeners([send_until_confirmed::DEF])
        .start()
        .await;
    let template = app.application().template().unwrap();
    app.send("in", &1).await;
    app.idle()
        .await
        .call(async || template.convert_and_send_to("out", &2).await)
        .await;
    assert_eq!(
        BTreeSet::from_iter(drain::<i64>(&app, "out").await),
        [1, 2].into()
    );
}
