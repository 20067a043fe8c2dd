//! What a task or a thread takes along from the handler that spawns it.

use corriere::core::with_session;
use corriere::listener::CallContext;
use corriere::middleware::{ErrorHandler, async_trait, with_current_input};
use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// Sends from a task in each of two attempts, and fails the first attempt.
async fn forward(
    wrapper: String,
    template: Bean<JmsTemplate>,
    delivery: Delivery,
) -> Result<(), ListenerError> {
    let send = async move { template.convert_and_send_to("out", "sent").await };
    let context = CallContext::current();
    let runtime = Handle::current();
    let task = match wrapper.as_str() {
        "task" => tokio::spawn(context.scope(send)),
        "thread" => spawn_blocking(move || context.sync_scope(|| runtime.block_on(send))),
        "with_session" => tokio::spawn(with_session(delivery.session().clone(), send)),
        _ => tokio::spawn(with_current_input(send)),
    };
    task.await??;
    match delivery.delivery_count() {
        1 => Err("once".into()),
        _ => Ok(()),
    }
}

#[corriere::test]
async fn context_carries_the_transaction_the_headers_and_the_link_at_once(app: TestApp) {
    let listener = ListenerDef::new("forward", forward).queue("in");
    let listener = listener.set("ack", "transacted").set("history", "1h");
    let app = app.config("application.propagate_headers = ['tenant']");
    let app = app.listeners(listener).start().await;

    for (wrapper, copies, has_input) in [
        ("task", 1, true),
        ("thread", 1, true),
        ("with_session", 1, false),
        ("with_current_input", 2, true),
    ] {
        let send = app.template().to("in").property("tenant", "acme");
        let id = send.convert_and_send(wrapper).await.unwrap();
        app.idle().await;
        app.advance(secs(1));
        app.idle().await;

        for _ in 0..copies {
            let tenant = app.take_message("out").await.property::<String>("tenant");
            assert_eq!(tenant.unwrap().is_some(), has_input, "{wrapper}");
        }
        app.assert_empty("out");
        let timeline = app.application().service().timeline(&id.to_string()).await;
        let entries = timeline.unwrap().entries;
        let is_linked = entries.iter().any(|entry| entry.destination.is_some());
        assert_eq!(is_linked, has_input, "{wrapper}");
    }
}

#[corriere::test]
async fn send_of_a_task_that_outlives_its_transaction_is_refused(app: TestApp) {
    let (contexts, mut captured) = tokio::sync::mpsc::unbounded_channel();
    let capture = async move |_: u32| contexts.send(CallContext::current()).unwrap();
    let listener = ListenerDef::new("capture", capture).queue("in");
    let app = app.listeners(listener.set("ack", "transacted"));
    let app = app.start().await;
    app.send("in", &1).await;
    app.idle().await;

    let context = captured.recv().await.unwrap();
    let template = app.application().template().unwrap();
    let late = context
        .clone()
        .scope(template.convert_and_send_to("out", &1));
    let error = late.await.unwrap_err().to_string();
    assert!(error.contains("call has ended"), "{error}");

    let detached = template.detached();
    context
        .scope(detached.convert_and_send_to("out", &2))
        .await
        .unwrap();
    assert_eq!(app.take_one::<u32>("out").await, 2);
    app.assert_empty("out");
}

#[corriere::test]
async fn task_that_outlives_its_handler_gets_an_ordinary_stop(app: TestApp) {
    let (contexts, mut captured) = tokio::sync::mpsc::unbounded_channel();
    let capture = async move |_: u32| contexts.send(CallContext::current()).unwrap();
    let app = app.listeners(ListenerDef::new("capture", capture).queue("in"));
    let app = app.start().await;
    app.send("in", &1).await;
    app.idle().await;

    let listener = app
        .application()
        .listener_registry()
        .get("capture")
        .unwrap();
    let report = captured.recv().await.unwrap().scope(listener.stop()).await;
    assert!(!report.deferred);
}

/// Reports each error from a task.
struct Alert;

#[async_trait]
impl ErrorHandler for Alert {
    async fn on_error(&self, _: &ListenerError, invocation: &Invocation) -> Disposition {
        let template = invocation.bean::<JmsTemplate>().unwrap();
        let alert = async move { template.convert_and_send_to("alerts", &1).await.unwrap() };
        tokio::spawn(CallContext::current().scope(alert))
            .await
            .unwrap();
        Disposition::DeadLetter
    }
}

/// An ordinary send of the worker's session would wait until the rejected reply is settled.
#[tokio::test]
async fn task_of_an_error_handler_sends_while_a_rejected_reply_is_unsettled() {
    let config = "[broker]\nname = 'rejected-reply'\n\
                  policies.full = { queue = 'full', max_messages = 1, full_policy = 'fail' }";
    let listener = ListenerDef::new("echo", async |number: u32| number).queue("in");
    let listener = listener.set("send_to", "full").set("auto_start", "false");
    let builder = application_builder(config).error_handler(Alert);
    let app = builder.listeners([listener]).start().await.unwrap();
    let template = app.template().unwrap().with_receive_timeout(secs(60));
    for queue in ["full", "in", "in", "in"] {
        template.convert_and_send_to(queue, &0).await.unwrap();
    }

    app.listener_registry().start("echo").await.unwrap();
    for _ in 0..3 {
        let alert = or_timeout(template.receive_and_convert_from::<u32>("alerts")).await;
        assert_eq!(alert.unwrap(), Some(1));
    }
    app.stop().await;
}
