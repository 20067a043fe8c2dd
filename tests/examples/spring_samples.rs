//! Tests the examples that reproduce well-known Spring JMS applications.

#[path = "../../examples/priority_lanes/listeners.rs"]
mod lanes;

use corriere::listener::ListenerDef;
use corriere::prelude::*;

use crate::program::Program;

#[test]
fn mailbox_example_prints_one_email_and_exits() {
    // The second run gives the listener the default converter.
    for environment in [
        &[][..],
        &[(
            "CORRIERE__LISTENER_CONTAINERS__DEFAULT__MESSAGE_CONVERTER",
            "json",
        )],
    ] {
        let output = Program::start_with(
            tempfile::tempdir().unwrap(),
            "mailbox",
            [""; 0],
            environment,
        )
        .wait();
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(
            output.stdout,
            "Received an e-mail to info@example.com: Hello\n"
        );
    }
}

#[corriere::test]
async fn mailbox_example_dead_letters_a_message_with_an_unknown_type_id(app: TestApp) {
    #[derive(Deserialize)]
    struct Email {}

    let listener = ListenerDef::new("on_email", async |_: Email| {}).queue("mailbox");
    let app = app
        .config(include_str!("../../examples/mailbox/config.toml"))
        .listeners([listener.clone()])
        .start()
        .await;
    for type_id in ["hello.Unknown", "hello.Email"] {
        app.send_message(
            "mailbox",
            Message::from_text("{}")
                .set_property("_type", type_id)
                .unwrap(),
        )
        .await;
    }
    app.settled(listener).await.acked().times(1);
    let dead_letter = app.take_message("DLQ.mailbox").await;
    assert_eq!(
        dead_letter.property::<String>("_type").unwrap().unwrap(),
        "hello.Unknown"
    );
}

#[test]
fn chat_example_fails_if_the_user_name_is_missing_or_contains_a_quote() {
    for (environment, expected) in [
        (&[][..], "CHAT_USER"),
        (&[("CHAT_USER", "O'Neil")], "selector"),
    ] {
        let output =
            Program::start_with(tempfile::tempdir().unwrap(), "chat", [""; 0], environment).wait();
        assert!(
            output.code == Some(1) && output.stderr.contains(expected),
            "{output:?}"
        );
    }
}

#[test]
fn priority_lanes_example_processes_the_orders_of_each_lane_in_sequence() {
    let output = Program::start("priority_lanes", [""; 0]).wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    for (lane, remainders) in [("high", 0..1), ("low", 1..2), ("catch-all", 2..4)] {
        let prefix = format!("{lane} lane accepted order ");
        let handled: Vec<u32> = output
            .stdout
            .lines()
            .filter_map(|line| line.strip_prefix(&prefix)?.parse().ok())
            .collect();
        assert_eq!(
            handled,
            Vec::from_iter((0..300).filter(|order| remainders.contains(&(order % 4)))),
            "{lane}"
        );
    }

    assert!(
        output
            .stdout
            .lines()
            .skip(150)
            .all(|line| line.starts_with("catch-all"))
    );
}

#[corriere::test]
async fn priority_lanes_example_sends_both_status_messages_atomically(app: TestApp) {
    let app = app.listeners([lanes::high_lane::DEF]).start().await;
    app.fail_next_send("status2");
    app.send_message(
        "orders",
        Message::from_text("7")
            .set_property("priority", "high")
            .unwrap(),
    )
    .await;
    app.settled(lanes::high_lane::DEF).await.failed().times(1);
    app.assert_empty("status1");

    app.advance(secs(1));
    for queue in ["status1", "status2"] {
        assert_eq!(
            app.take_one::<String>(queue).await,
            "high lane accepted order 7"
        );
    }
}
