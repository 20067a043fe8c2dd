//! The property test of all converters: a payload arrives as it was sent, or its send fails and
//! names the field.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use corriere::prelude::*;
use tokio::sync::mpsc;

use crate::application_helpers::application_builder;
use crate::client_helpers::or_timeout;
use crate::payloads::{Oddity, Payload};
use crate::short_or_full;

/// Sends generated values through the converter with the `settings`. It may refuse only the values
/// with an oddity that the format `cannot_hold`.
pub async fn check<T: Payload>(settings: &str, cannot_hold: &[Oddity]) {
    let config = format!(
        "[message_converters.tested]\n{settings}\n\
         [listener_containers.default]\nmessage_converter = 'tested'\n\
         [templates.sender]\nmessage_converter = 'tested'\n"
    );
    let (sender, mut arrivals) = mpsc::unbounded_channel();
    let dead = sender.clone();
    // Unlike `==`, the debug output tells -0.0 from 0.0, and takes NaN for itself.
    let listener = ListenerDef::new("payloads", async move |payload: T| {
        sender.send(format!("{payload:?}")).unwrap();
    });
    let dead_letters = ListenerDef::new("dead", async move |message: Message| {
        dead.send(format!("dead letter: {message:?}")).unwrap();
    });
    let app = application_builder(&config)
        .add_listener(listener.queue("payloads").set("dead_letter_queue", "dead"))
        .add_listener(dead_letters.queue("dead"))
        .start()
        .await
        .unwrap();
    let template = app.template().unwrap();

    for value in T::samples(short_or_full(150, 5_000)) {
        match template.convert_and_send_to("payloads", &value).await {
            Ok(_) => {
                let arrived = or_timeout(arrivals.recv()).await.unwrap();
                assert_eq!(arrived, format!("{value:?}"), "{settings}");
            }
            Err(error) => {
                let error = error.to_string();
                let is_justified = value.oddities().iter().any(|(oddity, field)| {
                    cannot_hold.contains(oddity) && error.contains(&format!("{field}`"))
                });
                assert!(is_justified, "{settings}: {error}\n{value:?}");
            }
        }
    }
    app.stop().await;
}
