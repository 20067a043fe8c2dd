//! A transaction belongs to one call. The table in `pairs` has the common cases.

use std::sync::Arc;

use corriere::core::{JmsError, SendOptions, Session, with_session};
use corriere::listener::Outcome;
use corriere::middleware::{ErrorHandler, Middleware, Next, async_trait};
use corriere::prelude::*;
use corriere::templates::TemplateError;
use corriere::testing::RunningTestApp;
use corriere_tests::client_helpers::or_timeout;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use crate::listeners::support::{Log, json, queue, text_of, wait_until};

/// Code that a hook runs with the application's template and the listener's session.
type Code = fn(JmsTemplate, Session) -> BoxFuture<'static, String>;

/// Runs its code from `on_success` or as the error handler, and logs the result.
struct Hook(Code);

impl Hook {
    fn call(&self, invocation: &Invocation) -> impl Future<Output = ()> + use<> {
        let log = invocation.bean::<Log>().unwrap();
        let template = invocation.bean::<JmsTemplate>().unwrap();
        let code = self.0((*template).clone(), invocation.session().clone());
        async move { log.add(code.await) }
    }
}

#[async_trait]
impl Middleware for Hook {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let action = self.call(invocation);
        invocation.on_success(action);
        next.run(invocation).await
    }
}

#[async_trait]
impl ErrorHandler for Hook {
    async fn on_error(&self, _: &ListenerError, invocation: &Invocation) -> Disposition {
        self.call(invocation).await;
        Disposition::Discard
    }
}

#[jms_listener(queue = "in", ack = "transacted")]
async fn picky(text: String) -> Result<(), ListenerError> {
    if text == "bad" {
        return Err(ListenerError::redeliver("bad"));
    }
    Ok(())
}

/// Starts `picky` with `code` in both hooks, and lets one message succeed and one fail.
async fn run_hooks(app: TestApp, code: Code) -> RunningTestApp {
    let app = app.listeners([picky::DEF]).bean(Log::default());
    let app = app.customize(move |app| app.middleware(Hook(code)).error_handler(Hook(code)));
    let app = app.start().await;
    for text in ["a", "b"] {
        app.send("stock", text).await;
    }
    for text in ["good", "bad"] {
        app.send("in", text).await;
    }
    app
}

fn log(app: &RunningTestApp) -> Bean<Log> {
    app.bean_by_type()
}

fn outcome<T, E: ToString>(result: Result<T, E>) -> String {
    result.map_or_else(|error| error.to_string(), |_| "ok".to_owned())
}

async fn send_raw(session: &Session, text: &str) -> Result<(), JmsError> {
    let options = SendOptions::default();
    session.send(&queue("out"), &json(text), &options).await?;
    Ok(())
}

async fn drain(app: &RunningTestApp, name: &str) -> Vec<String> {
    let template = app.template().with_receive_timeout(ReceiveTimeout::NoWait);
    let mut texts = Vec::new();
    while let Some(text) = template.receive_and_convert_from(name).await.unwrap() {
        texts.push(text);
    }
    texts
}

#[corriere::test]
async fn message_that_a_hook_receives_is_not_received_again(app: TestApp) {
    let app = run_hooks(app, |template, _| {
        let receive = async move { template.from("stock").receive().await };
        receive.map(|it| text_of(&it.unwrap().unwrap())).boxed()
    });
    let app = app.await;
    assert_eq!(log(&app).wait_for(2).await, ["a", "b"]);
    app.idle().await.assert_empty("stock");
}

#[corriere::test]
async fn hook_gets_an_error_from_a_full_broker(app: TestApp) {
    let app = app.config("broker.policies.stock = { queue = 'stock', max_messages = 2 }");
    let app = run_hooks(app, |template, _| {
        async move { outcome(template.convert_and_send_to("stock", "c").await) }.boxed()
    });
    let app = app.await;
    wait_until("both sends have ended", || {
        app.advance(secs(30));
        log(&app).all().len() == 2
    })
    .await;
    for error in log(&app).all() {
        assert!(error.contains("max_messages"), "{error}");
    }
}

#[corriere::test]
async fn session_refuses_a_send_from_on_success_and_rolls_back_that_of_an_error_handler(
    app: TestApp,
) {
    let app = run_hooks(app, |_, session| {
        async move { outcome(send_raw(&session, "raw").await) }.boxed()
    });
    let app = app.await;
    let results = log(&app).wait_for(2).await;
    assert!(results[0].contains("call has ended"), "{results:?}");
    assert_eq!(results[1], "ok");
    app.send("in", "good").await;
    app.idle().await.assert_empty("out");
}

#[corriere::test]
async fn task_of_a_hook_sends_like_the_hook(app: TestApp) {
    let app = run_hooks(app, |template, _| {
        Box::pin(async move {
            let session = Session::current().unwrap();
            let send = send_late(template, session.clone());
            let task = tokio::spawn(async move { with_session(session, send).await });
            task.await.unwrap()
        })
    });
    let app = app.await;
    assert_eq!(log(&app).wait_for(2).await, ["ok", "ok"]);
    assert_eq!(drain(app.idle().await, "out").await, ["late", "late"]);
}

#[corriere::test]
async fn execute_in_a_hook_covers_its_own_callback(app: TestApp) {
    let app = app.config("templates.jms_template.transacted = true");
    let app = run_hooks(app, |template, _| {
        Box::pin(async move {
            _ = send_in_execute(&template, &template, "failed").await;
            outcome(send_in_execute(&template, &template, "kept").await)
        })
    });
    let app = app.await;
    assert_eq!(log(&app).wait_for(2).await, ["ok", "ok"]);
    assert_eq!(drain(app.idle().await, "out").await, ["kept", "kept"]);
}

/// Sends `text` with `sender` inside `template.execute`, whose callback fails for `failed`.
async fn send_in_execute(
    template: &JmsTemplate,
    sender: &JmsTemplate,
    text: &str,
) -> Result<(), TemplateError> {
    let callback = async |_| {
        sender.convert_and_send_to("out", text).await?;
        match text {
            "failed" => Err(TemplateError::callback("on purpose")),
            _ => Ok(()),
        }
    };
    template.execute(callback).await
}

#[corriere::test]
async fn execute_rolls_back_each_kind_of_template_call(app: TestApp) {
    let app = app.config("templates.jms_template.transacted = true");
    let app = app.listeners([]).start().await;
    let template: &JmsTemplate = &app.bean("jms_template");
    app.send("stock", "item").await;

    let failed = template.execute::<_, _, ()>(async |_| {
        template.from("stock").receive().await?;
        template.convert_and_send_to("out", "single").await?;
        let out = || template.to("out");
        out().convert_and_send_batch(&["batch"]).await?;
        out().convert_and_send_async("async").await?.await?;
        send_in_execute(template, template, "nested").await?;
        let detached = template.detached();
        detached.convert_and_send_to("out", "detached").await?;
        Err(TemplateError::callback("on purpose"))
    });
    assert!(matches!(failed.await, Err(TemplateError::Callback(_))));

    assert_eq!(drain(&app, "out").await, ["detached"]);
    app.advance(secs(1));
    assert_eq!(drain(&app, "stock").await, ["item"]);
}

#[corriere::test]
async fn execute_cannot_commit_the_work_of_a_failed_inner_execute(app: TestApp) {
    let app = app.config("templates.jms_template.transacted = true");
    let app = app.listeners([]).start().await;
    let template: &JmsTemplate = &app.bean("jms_template");
    let outer = template.execute(async |_| {
        _ = send_in_execute(template, template, "failed").await;
        Ok(())
    });
    let error = outer.await.unwrap_err().to_string();
    assert!(error.contains("`execute` has failed"), "{error}");
    app.assert_empty("out");
}

#[corriere::test]
async fn plain_template_joins_the_innermost_execute(app: TestApp) {
    let app = app.config("templates.jms_template.transacted = true");
    let app = app.listeners([]).start().await;
    let template: &JmsTemplate = &app.bean("jms_template");
    let outer = template.execute(async |_| {
        _ = send_in_execute(&template.detached(), template, "failed").await;
        send_in_execute(&template.detached(), template, "inner").await?;
        template.convert_and_send_to("out", "outer").await
    });
    outer.await.unwrap();
    assert_eq!(drain(&app, "out").await, ["inner", "outer"]);
}

#[corriere::test]
async fn detached_execute_in_a_handler_covers_only_its_own_template(app: TestApp) {
    let handler = async |_: String, template: Bean<JmsTemplate>| {
        let detached = template.detached();
        send_in_execute(&detached, &detached, "kept").await?;
        _ = send_in_execute(&detached, &detached, "failed").await;
        send_in_execute(&detached, &template, "joins the handler").await?;
        Err::<(), _>(ListenerError::discard("on purpose"))
    };
    let listener = ListenerDef::new("executes", handler).queue("in");
    let app = app.config("templates.jms_template.transacted = true");
    let app = app.listeners([listener.set("ack", "transacted")]);
    let app = app.start().await;
    app.send("in", "order").await;
    assert_eq!(drain(app.idle().await, "out").await, ["kept"]);
}

#[corriere::test]
async fn execute_does_not_overtake_the_replies_of_earlier_messages(app: TestApp) {
    let handler = async |text: String, template: Bean<JmsTemplate>, log: Bean<Log>| {
        if text != "executes" {
            return Ok(Some(text));
        }
        // A task of its own does not wait for the listener's earlier messages by itself.
        let send = async |session| {
            let task = tokio::spawn(async move { send_raw(&session, &text).await });
            Ok(task.await.unwrap()?)
        };
        log.add("handler runs");
        let result = template.detached().execute(send).await;
        log.add("committed");
        result.map(|()| None)
    };
    let listener = ListenerDef::new("replies", handler)
        .queue("in")
        .set("ack", "transacted")
        .set("send_to", "replies")
        .set("prefetch", 10)
        .set("auto_start", false);
    let app = app.config(
        "templates.jms_template.transacted = true
         broker.policies.replies = { queue = 'replies', max_messages = 1 }",
    );
    let app = app.listeners([listener]).bean(Log::default()).start().await;

    // A handler may use twice the limit, so the third reply is blocked.
    for text in ["fits", "fits", "blocked", "executes"] {
        app.send("in", text).await;
    }
    let registry = app.application().listener_registry();
    registry.start("replies").await.unwrap();
    log(&app).wait_for(1).await;
    // This gives a commit that does not wait the time to show.
    tokio::time::sleep(secs(1) / 10).await;
    assert_eq!(log(&app).all(), ["handler runs"]);

    drain(&app, "replies").await;
    log(&app).wait_for(2).await;
    assert_eq!(drain(app.idle().await, "out").await, ["executes"]);
}

/// A reply is rejected while the next handler waits for the error handler.
#[corriere::test]
async fn error_handler_sends_while_another_handler_runs(app: TestApp) {
    let handler = async |text: String, log: Bean<Log>| {
        if text != "waits" {
            return Some(text);
        }
        log.add("handler runs");
        log.wait_for(2).await;
        None
    };
    let listener = ListenerDef::new("replies", handler)
        .queue("in")
        .set("ack", "transacted")
        .set("send_to", "replies")
        .set("prefetch", 10)
        .set("auto_start", false);
    let app = app.config("broker.policies.replies = { queue = 'replies', max_messages = 1 }");
    let app = app.listeners([listener]).bean(Log::default());
    let app = app.customize(|app| app.error_handler(Hook(send_late)));
    let app = app.start().await;

    // A handler may use twice the limit, so the third reply is blocked.
    for text in ["fits", "fits", "blocked", "waits"] {
        app.send("in", text).await;
    }
    // A worker runs ahead of a blocked reply only if it already has the next message.
    let registry = app.application().listener_registry();
    registry.start("replies").await.unwrap();
    log(&app).wait_for(1).await;
    wait_until("the error handler has sent", || {
        app.advance(secs(30));
        log(&app).all().len() > 1
    })
    .await;
    assert_eq!(log(&app).all(), ["handler runs", "ok"]);
    assert_eq!(drain(app.idle().await, "out").await, ["late"]);
}

/// The first call leaves a task behind, which runs `code` during the second call.
async fn run_leftover(app: TestApp, ack: &str, code: Code) -> RunningTestApp {
    let handler = async move |text: String,
                              delivery: Delivery,
                              template: Bean<JmsTemplate>,
                              log: Bean<Log>| {
        if text == "first" {
            let session = delivery.session().clone();
            tokio::spawn(async move {
                log.pass_gate().await;
                let code = code((*template).clone(), session.clone());
                log.add(with_session(session, code).await);
            });
        } else {
            log.gate.add_permits(1);
            log.wait_for(1).await;
        }
        delivery.acknowledge().await
    };
    let listener = ListenerDef::new("spawns", handler).queue("in");
    let app = app.listeners([listener.set("ack", ack)]);
    let app = app.bean(Log::default()).start().await;
    app.send("stock", "item").await;
    for text in ["first", "second"] {
        app.send("in", text).await;
    }
    log(&app).wait_for(1).await;
    app.idle().await.assert_empty("in");
    app
}

fn send_late(template: JmsTemplate, _: Session) -> BoxFuture<'static, String> {
    async move { outcome(template.convert_and_send_to("out", "late").await) }.boxed()
}

#[tokio::test]
async fn leftover_task_cannot_use_the_transaction_of_a_later_call() {
    let operations: [Code; 5] = [
        send_late,
        |_, session| async move { outcome(send_raw(&session, "late").await) }.boxed(),
        |template, _| async move { outcome(template.from("stock").receive().await) }.boxed(),
        |_, session| async move { outcome(session.commit().await) }.boxed(),
        |_, session| async move { outcome(session.rollback().await) }.boxed(),
    ];
    for operation in operations {
        let app = run_leftover(TestApp::new(), "transacted", operation).await;
        let error = log(&app).all().remove(0);
        assert!(error.contains("call has ended"), "{error}");
        app.assert_empty("out");
        assert_eq!(drain(&app, "stock").await, ["item"]);
    }
}

#[tokio::test]
async fn leftover_task_can_send_outside_a_transaction() {
    let detached: Code = |template, session| send_late(template.detached(), session);
    for (ack, code) in [("transacted", detached), ("manual", send_late)] {
        let app = run_leftover(TestApp::new(), ack, code).await;
        assert_eq!(drain(&app, "out").await, ["late"], "{ack}");
    }
}

#[corriere::test]
async fn receive_that_outlives_its_call_takes_no_message(app: TestApp) {
    let handler = async |_: String, session: Session, log: Bean<Log>| {
        let consumer = session.create_consumer(&queue("stock")).await.unwrap();
        tokio::spawn(async move { log.add(outcome(consumer.receive().await)) });
    };
    let listener = ListenerDef::new("receives", handler).queue("in");
    let app = app.listeners([listener.set("ack", "transacted")]);
    let app = app.bean(Log::default()).start().await;
    app.send("in", "order").await;
    app.idle().await.send("stock", "item").await;

    let error = log(&app).wait_for(1).await.remove(0);
    assert!(error.contains("call has ended"), "{error}");
    assert_eq!(app.take_one::<String>("stock").await, "item");
}

#[corriere::test]
async fn handler_can_keep_a_session_for_its_later_calls(app: TestApp) {
    let kept = Arc::new(std::sync::OnceLock::new());
    let handler = async move |text: String, session: Session| {
        send_raw(kept.get_or_init(|| session), &text).await
    };
    let listener = ListenerDef::new("keeps", handler).queue("in");
    let app = app.listeners([listener.set("ack", "transacted")]);
    let app = app.start().await;
    for text in ["first", "second"] {
        app.send("in", text).await;
    }
    assert_eq!(drain(app.idle().await, "out").await, ["first", "second"]);
}

/// Sends before, during and after the handler. Cancels a handler that has written to the log.
struct Cancel;

#[async_trait]
impl Middleware for Cancel {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let log = invocation.bean::<Log>().unwrap();
        let template = invocation.bean::<JmsTemplate>().unwrap();
        let id = template.convert_and_send_to("out", "before").await.unwrap();
        let lines = log.all().len();
        let meanwhile = async {
            log.wait_for(lines + 1).await;
            template
                .convert_and_send_to("out", "meanwhile")
                .await
                .unwrap();
        };
        tokio::select! {
            _ = next.run(invocation) => {}
            () = meanwhile => {}
        }
        log.add(id.to_string());
        template.convert_and_send_to("out", "after").await.unwrap();
        Outcome::DONE
    }
}

#[corriere::test]
async fn middleware_that_cancels_the_handler_keeps_only_its_own_sends(app: TestApp) {
    // The `Session` argument makes each send reach the broker's transaction at once.
    let handler = async |_: String, session: Session, log: Bean<Log>| {
        send_raw(&session, "cancelled").await.unwrap();
        log.add("sent");
        std::future::pending::<()>().await;
    };
    let listener = ListenerDef::new("hangs", handler).queue("in");
    let app = app.listeners([listener.set("ack", "transacted")]);
    let app = app.customize(|app| app.middleware(Cancel));
    let app = app.bean(Log::default()).start().await;
    app.send("in", "order").await;

    let before = app.take_message("out").await;
    assert_eq!(text_of(&before), "before");
    assert_eq!(before.headers().jms_message_id(), log(&app).all().pop());
    assert_eq!(drain(app.idle().await, "out").await, ["meanwhile", "after"]);
}

#[corriere::test]
async fn middleware_cannot_commit_what_a_failed_handler_has_received(app: TestApp) {
    let handler = async |_: String, template: Bean<JmsTemplate>| {
        or_timeout(template.from("stock").receive()).await?;
        Err::<(), _>(ListenerError::redeliver("on purpose"))
    };
    let listener = ListenerDef::new("receives", handler)
        .queue("in")
        .set("ack", "transacted")
        .set("redelivery.maximum_redeliveries", 0);
    let app = app.listeners([listener]).bean(Log::default());
    let app = app.customize(|app| app.middleware(Cancel)).start().await;
    app.send("stock", "item").await;
    app.send("in", "order").await;

    app.idle().await.assert_empty("out").advance(secs(1));
    assert_eq!(app.dead_letters("in").await.len(), 1);
    assert_eq!(drain(&app, "stock").await, ["item"]);
}

/// Sends more than the session can repeat, and then hides the handler's failure.
struct SendsMuch;

#[async_trait]
impl Middleware for SendsMuch {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let text = "x".repeat(3 << 20);
        send_raw(invocation.session(), &text).await.unwrap();
        _ = next.run(invocation).await;
        Outcome::DONE
    }
}

#[corriere::test]
async fn commit_fails_if_the_sends_before_a_hidden_failure_cannot_be_repeated(app: TestApp) {
    let handler = async |session: Session| {
        send_raw(&session, "failed").await?;
        Err::<(), _>(ListenerError::redeliver("on purpose"))
    };
    let listener = ListenerDef::new("fails", handler).queue("in");
    let app = app.listeners([listener.clone().set("ack", "transacted")]);
    let app = app.customize(|app| app.middleware(SendsMuch)).start().await;
    app.send("in", "order").await;

    let stats = app.settled(listener).await;
    assert!(stats.failures()[0].contains("2 MiB"), "{stats}");
    app.assert_empty("out");
}

/// Calls the inner layers again after a failure.
struct Retry;

#[async_trait]
impl Middleware for Retry {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        match next.run(invocation).await {
            Outcome::Failed(_) => next.run(invocation).await,
            outcome => outcome,
        }
    }
}

#[corriere::test]
async fn failed_call_loses_its_success_actions(app: TestApp) {
    let handler = async |log: Bean<Log>| {
        log.add("called");
        match log.all().len() {
            1 => Err(ListenerError::redeliver("on purpose")),
            _ => Ok(()),
        }
    };
    let app = app.listeners([ListenerDef::new("fails_once", handler).queue("in")]);
    let app = app.customize(|app| app.middleware(Retry).middleware(Hook(send_late)));
    let app = app.bean(Log::default()).start().await;
    app.send("in", "order").await;
    assert_eq!(drain(app.idle().await, "out").await, ["late"]);
}

#[corriere::test]
async fn failed_call_cannot_commit_what_it_has_received_from_an_older_consumer(app: TestApp) {
    let kept = Arc::new(tokio::sync::OnceCell::new());
    let handler = async move |text: String, session: Session| {
        let open = async || session.create_consumer(&queue("stock")).await;
        let consumer = kept.get_or_try_init(open).await?;
        match text.as_str() {
            "opens" => Ok(()),
            _ => Err(ListenerError::redeliver(outcome(consumer.receive().await))),
        }
    };
    let listener = ListenerDef::new("receives", handler).queue("in");
    let app = app.listeners([listener.clone().set("ack", "transacted")]);
    let app = app.customize(|app| app.middleware(Cancel));
    let app = app.bean(Log::default()).start().await;
    for (destination, text) in [("stock", "item"), ("in", "opens"), ("in", "receives")] {
        app.send(destination, text).await;
    }
    let stats = app.settled(listener).await;
    assert!(stats.failures()[0].contains("had received"), "{stats}");
}
