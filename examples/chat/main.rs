//! A chat room built on a topic. A durable subscription retains the messages that arrive while a
//! user is offline, and a selector filters out the user's own messages.
//!
//! Start `corriere broker`. Then run `CHAT_USER=alice cargo run --example chat --features activemq`
//! and `CHAT_USER=bob cargo run --example chat --features activemq` in two terminals. Press Ctrl-D
//! to leave.

use std::{env, io};

use corriere::prelude::*;

// Placeholders are replaced as plain text. A user name such as O'Neil makes the selector invalid,
// so startup fails.
#[jms_listener(
    topic = "${env:CHAT_ROOM:-lobby}",
    selector = "user <> '${env:CHAT_USER}'",
    subscription = "sub-${env:CHAT_USER}",
    client_id = "chat-${env:CHAT_USER}"
)]
async fn on_line(line: String, #[header("user")] user: String) {
    println!("{user}: {line}");
}

#[corriere::main]
async fn main() -> anyhow::Result<()> {
    let url = env::args()
        .nth(1)
        .unwrap_or_else(|| "tcp://127.0.0.1:61616".to_owned());
    let app = Application::builder().url(url).start().await?;
    let (template, user) = (app.template()?, env::var("CHAT_USER")?);

    let listener = app.listener_registry().get("on_line")?;
    let room = listener.destination().clone();
    listener.ready().await;
    eprintln!("joined {} as {user}", room.name());

    // Reading blocks only the main thread. The listener runs on the runtime's worker threads.
    for line in io::stdin().lines() {
        template
            .to(&room)
            .property("user", user.as_str())
            .convert_and_send(&line?)
            .await?;
    }

    app.stop().await;
    Ok(())
}
