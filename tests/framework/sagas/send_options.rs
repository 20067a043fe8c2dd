//! A template, a reply and a saga have the same send options.

use corriere::prelude::*;

macro_rules! with_options {
    ($builder:expr) => {
        $builder
            .delay(secs(60))
            .priority(7)
            .group("eu")
            .correlation_id("c")
            .message_type("t")
            .reply_to("answers")
    };
}

#[derive(Serialize, Deserialize)]
struct Relay {}

#[corriere::saga(header = "relay")]
impl Relay {
    #[start(queue = "relays")]
    async fn started(is_valid: bool, saga: &mut Saga<Self>) -> Self {
        let send = with_options!(saga.to("from_saga"));
        let send = if is_valid {
            send
        } else {
            send.routing_key("a.queue.has.none")
        };
        send.send(&1);
        Self {}
    }
}

fn responder() -> ListenerDef {
    let respond = async |is_valid: bool| {
        let reply = with_options!(Reply::new(1).to("from_reply"));
        if is_valid {
            reply
        } else {
            reply.routing_key("a.queue.has.none")
        }
    };
    ListenerDef::new("responder", respond).queue("requests")
}

#[corriere::test]
async fn options_have_the_same_effect_on_each_kind_of_send(app: TestApp) {
    const OUTPUTS: [&str; 3] = ["from_template", "from_reply", "from_saga"];
    let app = app.listeners([Relay::DEFS, responder()]).start().await;
    with_options!(app.template().to("from_template"))
        .convert_and_send(&1)
        .await
        .unwrap();
    for input in ["requests", "relays"] {
        app.template()
            .to(input)
            .property("relay", "a")
            .convert_and_send(&true)
            .await
            .unwrap();
    }
    app.idle().await;
    let impatient = app.template().with_receive_timeout(ReceiveTimeout::NoWait);
    for output in OUTPUTS {
        assert!(
            impatient.from(output).receive().await.unwrap().is_none(),
            "{output} was not delayed"
        );
    }

    app.advance(secs(60));
    for output in OUTPUTS {
        let message = app.take_message(output).await;
        let headers = message.headers();
        assert_eq!(message.group_id(), Some("eu"), "{output}");
        assert_eq!(headers.priority.level(), 7, "{output}");
        assert_eq!(headers.correlation_id.as_deref(), Some("c"), "{output}");
        assert_eq!(headers.message_type.as_deref(), Some("t"), "{output}");
        assert_eq!(
            headers.reply_to.as_ref().unwrap().name(),
            "answers",
            "{output}"
        );
    }
}

#[corriere::test]
async fn invalid_option_dead_letters_the_input(app: TestApp) {
    let app = app.listeners([Relay::DEFS, responder()]).start().await;
    for input in ["requests", "relays"] {
        app.template()
            .to(input)
            .property("relay", "a")
            .convert_and_send(&false)
            .await
            .unwrap();
        assert_eq!(
            app.idle().await.dead_letters(input).await.len(),
            1,
            "{input}"
        );
    }
}
