//! Tests send middleware and `application.propagate_headers` on each path that a message can leave
//! by.

use corriere::core::Body;
use corriere::middleware::{Outgoing, SendMiddleware, SendRejection, with_current_input};
use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::or_timeout;
use sqlx::AnyPool;

const CONFIG: &str = "
    application.propagate_headers = ['tenant', 'JMSCorrelationID']
    data_sources.db.url = 'sqlite:unused'
    broker.redelivery.maximum_redeliveries = 0
";

/// Appends its letter to the property `stamps`, which shows how often and in which order middleware
/// has run.
struct Stamp(char);

impl SendMiddleware for Stamp {
    fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection> {
        let stamps = format!("{}{}", property(outgoing.message(), "stamps"), self.0);
        outgoing.message_mut().set_property("stamps", stamps)?;
        if let Some(input) = outgoing.input() {
            outgoing
                .message_mut()
                .set_property("inputStamps", property(input, "stamps"))?;
        }
        Ok(())
    }
}

/// Rejects 13, panics at 666 and replaces 1234.
struct Censor;

impl SendMiddleware for Censor {
    fn on_send(&self, outgoing: &mut Outgoing<'_>) -> Result<(), SendRejection> {
        match outgoing.message().as_text() {
            Ok(Some("13")) => return Err("unlucky".into()),
            Ok(Some("666")) => panic!("beastly"),
            Ok(Some("1234")) => *outgoing.message_mut().body_mut()? = Body::text("0"),
            _ => {}
        }
        Ok(())
    }
}

fn configure(app: TestApp) -> TestApp {
    app.config(CONFIG).customize(|builder| {
        builder
            .send_middleware(Stamp('a'))
            .send_middleware(Censor)
            .send_middleware(Stamp('b'))
    })
}

fn property(message: &Message, name: &str) -> String {
    message
        .property::<String>(name)
        .unwrap()
        .unwrap_or_default()
}

fn from_tenant(tenant: &str, number: u32) -> Message {
    let mut message = Message::from_text(number.to_string());
    message
        .set_property("tenant", tenant)
        .unwrap()
        .set_property("unlisted", "yes")
        .unwrap();
    message.headers_mut().correlation_id = Some("order-1".into());
    message
}

#[track_caller]
fn assert_is_output_for(tenant: &str, message: &Message) {
    assert_eq!(
        ["tenant", "stamps", "unlisted"].map(|name| property(message, name)),
        [tenant, "ab", ""],
        "{message:?}"
    );
    assert_eq!(
        message.headers().correlation_id.as_deref(),
        Some("order-1"),
        "{message:?}"
    );
}

#[corriere::test]
async fn each_send_of_a_template_passes_the_middleware_once_in_order(app: TestApp) {
    let app = configure(app).start().await;
    let template: JmsTemplate = app.bean_by_type();
    template.to("out").convert_and_send(&1).await.unwrap();
    template
        .to("out")
        .convert_and_send_batch(&[2, 3])
        .await
        .unwrap();
    template
        .to("out")
        .convert_and_send_async(&4)
        .await
        .unwrap()
        .await
        .unwrap();
    template
        .to("out")
        .send(&Message::from_text("5"))
        .await
        .unwrap();
    let pool: AnyPool = app.bean("db");
    let mut transaction = pool.begin_write().await.unwrap();
    template
        .to("out")
        .convert_and_send_in(&mut transaction, &6)
        .await
        .unwrap();
    transaction.commit().await.unwrap();

    for number in 1..=6 {
        assert_eq!(
            property(&app.take_message("out").await, "stamps"),
            "ab",
            "message {number}"
        );
    }
}

#[corriere::test]
async fn request_and_reply_of_a_listener_that_was_added_later_pass_the_middleware(app: TestApp) {
    let app = configure(app).start().await;
    let echo = ListenerDef::new("echo", async |number: u32| number).queue("in");
    app.application()
        .listener_registry()
        .register(echo)
        .await
        .unwrap();
    let template: JmsTemplate = app.bean_by_type();

    let reply = or_timeout(template.to("in").send_and_receive(&from_tenant("acme", 1)))
        .await
        .unwrap();
    assert_is_output_for("acme", &reply);
    assert_eq!(property(&reply, "inputStamps"), "ab");
}

#[corriere::test]
async fn failure_reply_passes_the_middleware(app: TestApp) {
    let echo = ListenerDef::new("echo", async |number: u32| number).queue("in");
    let app = configure(app)
        .listeners(echo.set("message_converter", "soap"))
        .start()
        .await;
    app.template()
        .to("in")
        .reply_to("out")
        .send(&from_tenant("acme", 1))
        .await
        .unwrap();
    assert_is_output_for("acme", &app.take_message("out").await);
}

async fn forward(number: u32, template: Bean<JmsTemplate>) -> u32 {
    template.convert_and_send_to("out", &1).await.unwrap();
    number
}

async fn forward_through_outbox(number: u32, template: Bean<JmsTemplate>, _inbox: Inbox) -> u32 {
    forward(number, template).await
}

async fn forward_from_task(number: u32, template: Bean<JmsTemplate>) -> u32 {
    tokio::spawn(with_current_input(forward(number, template)))
        .await
        .unwrap()
}

#[jms_listener(queue = "blocking", send_to = "out")]
fn forward_blocking(number: u32, template: Bean<JmsTemplate>) -> u32 {
    tokio::runtime::Handle::current().block_on(forward(number, template))
}

/// Listeners that each send one message to `out`, and then reply there with their input.
fn forwarders() -> [ListenerDef; 5] {
    [
        ListenerDef::new("plain", forward)
            .queue("plain")
            .set("send_to", "out"),
        ListenerDef::new("transacted", forward)
            .queue("transacted")
            .set("send_to", "out")
            .set("ack", "transacted"),
        ListenerDef::new("inbox", forward_through_outbox)
            .queue("inbox")
            .set("send_to", "out"),
        ListenerDef::new("task", forward_from_task)
            .queue("task")
            .set("send_to", "out"),
        forward_blocking::DEF,
    ]
}

#[corriere::test]
async fn listed_headers_reach_the_sends_and_the_reply_of_each_kind_of_handler(app: TestApp) {
    let app = configure(app).listeners(forwarders()).start().await;
    for queue in ["plain", "transacted", "inbox", "task", "blocking"] {
        for tenant in ["acme", "globex"] {
            app.send_message(queue, &from_tenant(tenant, 2)).await;
            assert_is_output_for(tenant, &app.take_message("out").await);
            assert_is_output_for(tenant, &app.take_message("out").await);
        }
    }
}

#[corriere::test]
async fn header_that_the_sender_has_set_is_kept(app: TestApp) {
    let transfer = async |number: u32| Reply::new(number).to("out").property("tenant", "globex");
    let app = configure(app)
        .listeners(ListenerDef::new("transfer", transfer).queue("in"))
        .start()
        .await;
    app.send_message("in", &from_tenant("acme", 1)).await;
    assert_is_output_for("globex", &app.take_message("out").await);
}

#[corriere::test]
async fn batch_passes_on_only_the_headers_that_all_its_messages_share(app: TestApp) {
    async fn count(batch: Batch<u32>, template: Bean<JmsTemplate>) {
        template
            .convert_and_send_to("out", &batch.len())
            .await
            .unwrap();
    }
    let listener = ListenerDef::new("count", count)
        .queue("in")
        .set("batch.size", "2")
        .set("batch.linger", "1m");
    let app = configure(app).listeners(listener).start().await;
    for (second, expected) in [("acme", "acme"), ("globex", "")] {
        app.template()
            .to("in")
            .send_batch(&[from_tenant("acme", 1), from_tenant(second, 2)])
            .await
            .unwrap();
        assert_is_output_for(expected, &app.take_message("out").await);
    }
}

#[corriere::test]
async fn middleware_can_change_a_forwarded_message(app: TestApp) {
    let relay = ListenerDef::new("relay", async |message: Message| message)
        .queue("in")
        .set("send_to", "out");
    let app = configure(app).listeners(relay).start().await;
    app.send_message("in", &from_tenant("acme", 1234)).await;
    let output = app.take_message("out").await;
    assert_eq!(output.as_text().unwrap(), Some("0"));
    assert_eq!(
        ["stamps", "unlisted"].map(|name| property(&output, name)),
        ["ab", "yes"]
    );
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Trial(u32);

#[corriere::saga(header = "tenant")]
impl Trial {
    #[start(queue = "trials")]
    async fn began(number: u32, saga: &mut Saga<Self>) -> Self {
        saga.send("out", &number);
        saga.timeout(Self::ENDED, secs(60));
        Self(number)
    }

    #[timeout]
    async fn ended(&mut self, saga: &mut Saga<Self>) {
        saga.send("out", &self.0);
    }
}

#[corriere::test]
async fn listed_headers_pass_through_a_saga_timeout_and_a_crash(app: TestApp) {
    let app = configure(app).listeners(Trial::DEFS).start().await;
    app.send_message("trials", &from_tenant("acme", 1)).await;
    app.idle().await;
    let app = app.crash().await;
    assert_is_output_for("acme", &app.take_message("out").await);

    app.advance(secs(60));
    let after_timeout = app.idle().await.take_message("out").await;
    assert_is_output_for("acme", &after_timeout);
    assert_eq!(property(&after_timeout, "inputStamps"), "ab");
}

#[corriere::test]
async fn rejection_or_panic_fails_the_whole_batch_and_names_the_middleware(app: TestApp) {
    let app = configure(app).start().await;
    let template: JmsTemplate = app.bean_by_type();
    for (number, reason) in [(13, "unlucky"), (666, "it panicked: beastly")] {
        let error = template
            .to("out")
            .convert_and_send_batch(&[1, number])
            .await
            .unwrap_err();
        assert!(matches!(error, TemplateError::Middleware(_)), "{error:?}");
        let expected = format!("Censor` rejected the message to queue://out: {reason}");
        let error = format!("{:#}", anyhow::Error::from(error));
        assert!(error.ends_with(&expected), "{error}");
    }
    app.assert_empty("out");
}

#[corriere::test]
async fn rejected_output_rolls_back_and_dead_letters_the_input(app: TestApp) {
    let app = configure(app)
        .listeners(forwarders())
        .listeners(Trial::DEFS)
        .start()
        .await;
    for queue in ["transacted", "inbox", "trials"] {
        app.send_message(queue, &from_tenant("acme", 13)).await;
        let letter = app.take_message(format!("DLQ.{queue}")).await;
        assert_eq!(letter.as_text().unwrap(), Some("13"));
        assert!(
            property(&letter, "dlqDeliveryFailureCause").contains("unlucky"),
            "{letter:?}"
        );
    }
    assert_eq!(app.saga_state::<Trial>("acme").await, None);
    app.idle().await.assert_empty("out");
}

#[test]
fn header_that_belongs_to_one_message_cannot_be_propagated() {
    let check = |name: &str| {
        let builder = application_builder(&format!("application.propagate_headers = ['{name}']"));
        builder.check().map(drop).map_err(|error| error.to_string())
    };
    for name in [
        "",
        "x-*",
        "JMSMessageID",
        "_AMQ_DUPL_ID",
        "corriereMessageKey",
        "content_type",
    ] {
        let error = check(name).unwrap_err();
        assert!(
            error.contains("`application.propagate_headers`")
                && error.contains(&format!("{name:?}")),
            "{error}"
        );
    }
    for name in ["x-request-id", "JMSXGroupID"] {
        check(name).unwrap();
    }
}
