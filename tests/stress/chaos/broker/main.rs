//! The broker process of the chaos tests. Its arguments are a data directory and an optional
//! database URL. With a URL, it runs as a master or standby on that database.
//!
//! It prints its broker URL and then reads commands from stdin: `stats` prints the statistics and
//! `stop` shuts down gracefully. It exits when stdin closes, so it cannot outlive a test.

#[path = "../broker_stats.rs"]
mod broker_stats;

use std::io::stdin;

use corriere::Application;
use corriere::broker::BrokerAccess;
use tokio::sync::mpsc;

#[corriere::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = std::env::args().nth(1).ok_or("expected a directory")?;
    let builder = Application::without_config()
        .set("broker.name", "chaos")
        .set("broker.listen", vec!["tcp://127.0.0.1:0"])
        .set("broker.data_directory", directory)
        .set("broker.memory_limit", "1MiB")
        .set("broker.redelivery.maximum_redeliveries", -1)
        .set("broker.redelivery.initial_delay", "5ms")
        .set("broker.redelivery.delay", "5ms")
        .listeners([]);
    let builder = match std::env::args().nth(2) {
        Some(url) => builder
            .set("broker.store.url", url)
            .set("broker.store.lease_duration", "3s")
            .set("broker.standby", true),
        None => builder
            .set("broker.store.max_file_length", "1MiB")
            .set("broker.store.checkpoint_size", "4MiB")
            .set("broker.store.cleanup_interval", "1s"),
    };
    let mut commands = stdin_lines();
    let app = tokio::select! {
        app = builder.start() => app?,
        _ = commands.recv() => std::process::exit(1),
    };
    let broker = app.broker()?.clone();
    println!("{}", app.listen_urls().concat());
    let failed = broker.failed();
    tokio::pin!(failed);
    loop {
        let command = tokio::select! {
            command = commands.recv() => command,
            error = &mut failed => return Err(error.into()),
        };
        match command.as_deref() {
            Some("stats") => println!(
                "{}",
                serde_json::to_string(&broker_stats::collect(&broker))?
            ),
            Some("stop") => {
                app.stop().await;
                return Ok(());
            }
            _ => std::process::exit(1),
        }
    }
}

/// Spawns a thread that reads stdin, and returns a channel that receives each line.
fn stdin_lines() -> mpsc::UnboundedReceiver<String> {
    let (sender, receiver) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in stdin().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}
