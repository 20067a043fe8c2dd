//! Tests that a returned message keeps the group of its input.

use corriere::core::{Message, Value};
use corriere::listener::Reply;
use corriere::prelude::*;

#[jms_listener(queue = "postings", send_to = "ledger")]
async fn post(text: String) -> Reply<u32> {
    match text.as_str() {
        "own group" => Reply::new(1).group("audit"),
        "elsewhere" => Reply::new(1).to("archive"),
        _ => Reply::new(1),
    }
}

#[jms_listener(queue = "unordered", send_to = "ledger", inherit_group = false)]
async fn shuffle(text: String) -> String {
    text
}

#[tokio::test]
async fn returned_message_inherits_the_group_unless_it_has_its_own_or_answers_a_request() {
    for ack in ["auto", "client", "transacted"] {
        let app = TestApp::new()
            .set("listeners.post.ack", ack)
            .listeners([post::DEF])
            .start()
            .await;
        let account = "account 7".to_owned();
        for (text, is_request, queue, expected) in [
            ("plain", false, "ledger", Some("account 7")),
            ("own group", false, "ledger", Some("audit")),
            ("plain", true, "answers", None),
            ("elsewhere", true, "archive", Some("account 7")),
        ] {
            let mut send = app.template().to("postings").group(&account);
            if is_request {
                send = send.reply_to("answers");
            }
            send.convert_and_send(text).await.unwrap();
            assert_eq!(
                app.take_message(queue).await.group_id(),
                expected,
                "{ack}, {text}"
            );
        }
    }
}

#[corriere::test]
async fn listener_can_turn_the_inheritance_off(app: TestApp) {
    let app = app.listeners([shuffle::DEF]).start().await;
    app.template()
        .to("unordered")
        .group("a")
        .convert_and_send("x")
        .await
        .unwrap();
    assert_eq!(app.take_message("ledger").await.group_id(), None);
}

#[test]
fn text_and_properties_of_a_message_can_be_printed() {
    assert_eq!(Message::from_text("x").text(), Some("x"));
    assert_eq!(Message::from_bytes(vec![1]).text(), None);
    let values = [
        Value::from(&"a".to_owned()),
        7.into(),
        'é'.into(),
        vec![0, 255].into(),
        Value::Null,
    ];
    assert_eq!(
        values.map(|value| value.to_string()),
        ["a", "7", "é", "00ff", "null"]
    );
}
