//! A received message that the application sends again is a new message.

use corriere::core::Body;
use corriere::prelude::*;
use corriere::service::State;
use corriere::testing::RunningTestApp;
use corriere_core::identity::MESSAGE_KEY;
use corriere_core::message::DUPLICATE_ID;

use crate::listeners::support::{Log, queue, text_of, wait_until};

fn pending(app: &RunningTestApp, name: &str) -> u64 {
    let counts = app.broker().counts(&queue(name));
    counts.map_or(0, |counts| counts.pending)
}

#[corriere::test]
async fn message_with_a_duplicate_id_can_be_sent_back_to_its_queue(app: TestApp) {
    let app = app.listeners([]).start().await;
    let orders = || app.template().to("orders");
    let first = orders().duplicate_id("7").convert_and_send("order");
    first.await.unwrap();

    let received = app.take_message("orders").await;
    orders().delay(secs(5)).send(&received).await.unwrap();
    app.assert_empty("orders").advance(secs(5));
    let delayed = app.take_message("orders").await;
    assert_eq!(text_of(&delayed), "order");

    // The builder's settings apply, so a relay can deduplicate its own sends.
    for _ in 0..2 {
        orders().duplicate_id("8").send(&delayed).await.unwrap();
    }
    let relayed = app.take_message("orders").await;
    assert_eq!(relayed.properties().get(DUPLICATE_ID), Some(&"8".into()));
    assert_eq!(relayed.properties().get("scheduledJobId"), None);
    app.assert_empty("orders");
}

#[corriere::test]
async fn returned_inputs_neither_duplicate_nor_replace_each_other(app: TestApp) {
    let listeners = ["a", "b"].map(|name| {
        ListenerDef::new(name, async |message: Message| message)
            .queue(name)
            .set("send_to", "audit")
    });
    let app = app.listeners(listeners).start().await;
    for name in ["a", "b"] {
        let send = || app.template().to(name);
        send().duplicate_id("7").convert_and_send(&1).await.unwrap();
        send().replace_key("7").convert_and_send(&2).await.unwrap();
    }
    assert_eq!(pending(app.idle().await, "audit"), 4);
}

#[corriere::test]
async fn listed_scheduled_message_keeps_only_its_schedule(app: TestApp) {
    let app = app.listeners([]).start().await;
    let template = app.template();
    let reminder = template.to("reminders").delay(secs(60)).duplicate_id("7");
    let id = reminder.convert_and_send("call").await.unwrap();
    let listed = template.scheduled("reminders").await.unwrap().remove(0);
    assert!(template.cancel_scheduled("reminders", id).await.unwrap());

    let again = template.to("reminders").send(&listed.message);
    again.await.unwrap();
    app.assert_empty("reminders").advance(secs(60));
    let fired = app.take_message("reminders").await;

    template.to("reminders").send(&fired).await.unwrap();
    assert_eq!(pending(&app, "reminders"), 1);
}

#[corriere::test]
async fn batch_with_one_id_for_all_its_messages_is_refused(app: TestApp) {
    let app = app.listeners([]).start().await;
    let orders = || app.template().to("orders");
    for (setting, send) in [
        ("duplicate_id", orders().duplicate_id("7")),
        ("replace_key", orders().replace_key("7")),
    ] {
        let error = send.convert_and_send_batch(&[1, 2]).await.unwrap_err();
        assert!(error.to_string().contains(setting), "{error}");
    }
    app.assert_empty("orders");

    let single = orders().duplicate_id("7").convert_and_send_batch(&[1]);
    single.await.unwrap();
}

#[corriere::test]
async fn schedule_that_the_handler_sets_delays_the_forwarded_message(app: TestApp) {
    let delay = async |mut message: Message| {
        Schedule::after(secs(60)).apply_to(&mut message);
        message
    };
    let listener = ListenerDef::new("delay", delay)
        .queue("in")
        .set("send_to", "out");
    let app = app.listeners([listener]).start().await;
    app.send("in", &7).await;
    app.idle().await;
    assert_eq!(pending(&app, "out"), 0);

    app.advance(secs(60));
    assert_eq!(app.take_one::<i64>("out").await, 7);
}

/// Sends `copy` to `orders` with a delay, and checks that it arrives then.
async fn check_runs_again(app: &RunningTestApp, copy: &Message) {
    let again = app.template().to("orders").delay(secs(5)).send(copy);
    again.await.unwrap();
    let before = pending(app, "orders");
    app.advance(secs(5));
    wait_until("the copy arrives", || pending(app, "orders") > before).await;
}

#[corriere::test]
async fn message_from_a_listing_or_the_history_is_not_its_own_duplicate(app: TestApp) {
    let listener = ListenerDef::new("orders", async |_: String| {}).queue("orders");
    let app = app.listeners([listener.set("history", "1h")]).start().await;
    let listener = app.application().service().listener("orders").unwrap();
    let send = async |id: &str| {
        let send = app.template().to("orders").duplicate_id(id);
        send.convert_and_send("order").await.unwrap();
    };
    send("handled").await;
    app.idle().await;
    let registry = app.application().listener_registry();
    registry.stop("orders").await.unwrap();
    send("waiting").await;

    let waiting = listener.messages(State::Waiting).list().await.unwrap();
    check_runs_again(&app, &waiting.messages[0].message).await;

    let history = listener.history().list().await.unwrap();
    check_runs_again(&app, &history.attempts[0].message).await;

    let mut cursor = app.broker().queue("orders").unwrap().browse();
    check_runs_again(&app, &cursor.next().await.unwrap().unwrap()).await;
}

#[corriere::test]
async fn scheduled_message_from_any_listing_keeps_its_schedule(app: TestApp) {
    let listener = ListenerDef::new("reminders", async |_: String| {}).queue("reminders");
    let app = app.listeners([listener]).start().await;
    let reminder = app.template().to("reminders").delay(secs(60));
    let reminder = reminder.duplicate_id("7").convert_and_send("call");
    reminder.await.unwrap();

    let listener = app.application().service().listener("reminders").unwrap();
    let mut page = listener.messages(State::Scheduled).list().await.unwrap();
    let jobs = app.broker().scheduled(&queue("reminders")).unwrap();
    let browsed = jobs.browse().next().await.unwrap().unwrap();
    for copy in [&page.messages.remove(0).message, &*browsed] {
        app.template().to("later").send(copy).await.unwrap();
    }
    assert_eq!(pending(&app, "later"), 0);
    app.advance(secs(60));
    wait_until("both copies arrive", || pending(&app, "later") == 2).await;
}

#[corriere::test]
async fn listed_dead_letter_keeps_its_key_only_at_its_source(app: TestApp) {
    let refuse = async |_: String| Err::<(), _>(ListenerError::dead_letter("invalid"));
    let listener = ListenerDef::new("orders", refuse).queue("orders");
    let app = app.listeners([listener]).start().await;
    let send = app.template().to("orders").property(MESSAGE_KEY, "7");
    send.convert_and_send("order").await.unwrap();
    app.idle().await;
    let listener = app.application().service().listener("orders").unwrap();
    let dead = listener.messages(State::Dead).list().await.unwrap();
    let registry = app.application().listener_registry();
    registry.stop("orders").await.unwrap();

    for (target, key) in [("orders", Some("7")), ("elsewhere", None)] {
        let letter = &dead.messages[0].message;
        app.template().to(target).send(letter).await.unwrap();
        assert_eq!(key_of(&app.take_message(target).await).as_deref(), key);
    }
}

fn key_of(message: &Message) -> Option<String> {
    message.property(MESSAGE_KEY).unwrap()
}

/// Copies the body and the properties of `input`.
fn copy_of(input: &Message) -> Message {
    let mut copy = Message::new(input.body().clone());
    for (name, value) in input.properties().iter() {
        copy.set_property(name, value.clone()).unwrap();
    }
    copy
}

fn round_of(message: &Message) -> i32 {
    message.property("round").unwrap().unwrap()
}

/// Skips duplicates, and passes an order on to `checks` until its third round.
#[jms_listener(queue = "orders", idempotent(key = "JMSMessageID"))]
async fn counts_rounds(input: Message, template: Bean<JmsTemplate>) -> Result<(), TemplateError> {
    let round = round_of(&input) + 1;
    let send = template.to(if round < 3 { "checks" } else { "done" });
    send.property("round", round).send(&copy_of(&input)).await?;
    Ok(())
}

#[corriere::test]
async fn copied_key_is_renewed_when_it_returns_and_repeats_still_match(app: TestApp) {
    // Sends each copy twice, as a handler does that runs again after a crash.
    let checks = async |input: Message, template: Bean<JmsTemplate>| {
        for _ in 0..2 {
            template.to("orders").send(&copy_of(&input)).await?;
        }
        Ok::<_, TemplateError>(())
    };
    let checks = ListenerDef::new("checks", checks).queue("checks");
    let app = app.listeners([counts_rounds::DEF, checks]).start().await;
    let send = app.template().to("orders").property(MESSAGE_KEY, "7");
    send.property("round", 0)
        .convert_and_send(&1)
        .await
        .unwrap();
    assert_eq!(pending(app.idle().await, "done"), 1);
}

#[corriere::test]
async fn key_is_renewed_if_the_handlers_copy_nothing_else(app: TestApp) {
    // The first message has no key, so its id becomes the key.
    let pass_on = |from: &str, to: &str| {
        let handler = async |input: Message, log: Bean<Log>| {
            let round = round_of(&input) + 1;
            log.add(round.to_string());
            let mut copy = Message::new(input.body().clone());
            let key = key_of(&input).or(input.original_id());
            copy.set_property(MESSAGE_KEY, key).unwrap();
            copy.set_property("round", round).unwrap();
            (round < 10).then_some(copy)
        };
        ListenerDef::new(from, handler)
            .queue(from)
            .set("send_to", to)
    };
    let listeners = [
        pass_on("orders", "checks").set("idempotent.key", "JMSMessageID"),
        pass_on("checks", "approvals"),
        pass_on("approvals", "orders"),
    ];
    let app = app.listeners(listeners).bean(Log::default()).start().await;
    let send = app.template().to("orders").property("round", 0);
    send.convert_and_send(&1).await.unwrap();
    app.idle().await;
    assert_eq!(app.bean_by_type::<Bean<Log>>().all().len(), 10);
}

#[corriere::test]
async fn passed_on_key_stays_the_same_and_its_path_is_bounded(app: TestApp) {
    let step = async |input: Message, template: Bean<JmsTemplate>| {
        let round = round_of(&input) + 1;
        let send = template.to(format!("steps.{round}"));
        send.property("round", round).send(&copy_of(&input)).await?;
        let audit = template.to("audit").property("key", key_of(&input));
        audit.convert_and_send(&round).await.map(drop)
    };
    let listeners = (0..40).map(|number| {
        ListenerDef::new(format!("step_{number}"), step).queue(format!("steps.{number}"))
    });
    let app = app.listeners(Vec::from_iter(listeners)).start().await;
    let send = app.template().to("steps.0").property(MESSAGE_KEY, "7");
    send.property("round", 0)
        .convert_and_send(&1)
        .await
        .unwrap();

    let last = app.take_message("steps.40").await;
    let path = last.property::<String>("corriereMessageKeyPath").unwrap();
    assert!(path.unwrap().split(' ').count() <= 32);
    let mut unchanged = 0;
    for _ in 0..40 {
        let audit = app.take_message("audit").await;
        unchanged += usize::from(audit.properties().get("key") == Some(&"7".into()));
    }
    assert_eq!(unchanged, 33);
}

#[corriere::test]
async fn dead_letter_that_a_listener_sends_back_keeps_its_key_each_time(app: TestApp) {
    let refuse = async |input: Message, log: Bean<Log>| {
        log.add(key_of(&input).unwrap_or_default());
        match log.all().len() {
            0..3 => Err(ListenerError::dead_letter("not yet")),
            _ => Ok(()),
        }
    };
    let send_back = ListenerDef::new("send_back", async |letter: Message| letter);
    let listeners = [
        ListenerDef::new("orders", refuse).queue("orders"),
        send_back.queue("DLQ.orders").set("send_to", "orders"),
    ];
    let app = app.listeners(listeners).bean(Log::default()).start().await;
    let send = app.template().to("orders").property(MESSAGE_KEY, "7");
    send.convert_and_send(&1).await.unwrap();
    assert_eq!(app.bean_by_type::<Bean<Log>>().wait_for(3).await, ["7"; 3]);
}

#[corriere::test]
async fn key_on_a_repeating_schedule_is_refused(app: TestApp) {
    let app = app.listeners([]).start().await;
    let keyed = || app.template().to("ticks").property(MESSAGE_KEY, "7");
    for schedule in [Schedule::every(secs(1)), Schedule::cron("* * * * *")] {
        let send = keyed().schedule(schedule).convert_and_send(&1);
        let error = send.await.unwrap_err().to_string();
        assert!(error.contains(MESSAGE_KEY), "{error}");
    }

    keyed().delay(secs(1)).convert_and_send(&1).await.unwrap();
    app.advance(secs(60));
    assert_eq!(app.take_one::<i32>("ticks").await, 1);
    app.assert_empty("ticks");
}

#[corriere::test]
async fn key_that_a_spawned_task_copies_is_renewed_and_repeats_still_match(app: TestApp) {
    let orders = async |input: Properties, template: Bean<JmsTemplate>| {
        let mut copy = Message::new(Body::Empty);
        for (name, value) in input.iter() {
            copy.set_property(name, value.clone()).unwrap();
        }
        let round = round_of(&copy) + 1;
        let task = tokio::spawn(async move {
            for _ in 0..2 {
                let send = template.to(if round < 3 { "orders" } else { "done" });
                send.property("round", round).send(&copy).await.unwrap();
            }
        });
        task.await.unwrap();
    };
    let orders = ListenerDef::new("orders", orders).queue("orders");
    let app = app.listeners([orders.set("idempotent.key", "JMSMessageID")]);
    let app = app.start().await;
    for _ in 0..2 {
        let send = app.template().to("orders").property(MESSAGE_KEY, "7");
        let send = send.property("round", 0);
        send.send(&Message::new(Body::Empty)).await.unwrap();
        assert_eq!(pending(app.idle().await, "done"), 2);
    }
}

#[corriere::test]
async fn only_a_copy_that_keeps_the_key_carries_a_record_of_its_input(app: TestApp) {
    let orders = async |input: Message, template: Bean<JmsTemplate>| {
        let task = tokio::spawn(async move {
            template.to("forwarded").send(&input).await?;
            template.to("copied").send(&copy_of(&input)).await?;
            let send = template.to("own").property(MESSAGE_KEY, "8");
            send.send(&copy_of(&input)).await
        });
        task.await.unwrap().map(drop)
    };
    let orders = ListenerDef::new("orders", orders).queue("orders");
    let app = app.listeners([orders]).start().await;
    let send = app.template().to("orders").property(MESSAGE_KEY, "7");
    send.convert_and_send(&1).await.unwrap();

    for (queue, key, expected) in [
        ("forwarded", None, vec![]),
        ("copied", Some("7"), vec!["", "Path"]),
        ("own", Some("8"), vec![""]),
    ] {
        let message = app.take_message(queue).await;
        let names = message.properties().names();
        let suffixes = Vec::from_iter(names.filter_map(|name| name.strip_prefix(MESSAGE_KEY)));
        assert_eq!(suffixes, expected, "{queue}");
        assert_eq!(key_of(&message).as_deref(), key);
    }
}
