//! What a task or a thread takes along from the handler that spawns it.

use corriere::core::with_session;
use corriere::listener::CallContext;
use corriere::middleware::with_current_input;
use corriere::prelude::*;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

/// Sends from a task in each of two attempts, and fails the first attempt.
async fn forward(
    wrapper: String,
    template: Bean<JmsTemplate>,
    delivery: Delivery,
) -> Result<(), ListenerError> {
    let send = async move { template.convert_and_send_to("out", "sent").await };
    let (context, runtime) = (CallContext::current(), Handle::current());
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
