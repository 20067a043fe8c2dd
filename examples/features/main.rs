//! Demonstrates one broker feature at a time with the JMS client API.
//!
//! Run `cargo run --example features -- wildcard`. Add `--url tcp://localhost:61616` to use a
//! running Corriere or ActiveMQ broker instead of an embedded broker.

mod demos;

use clap::Parser;
use corriere::Application;
use corriere::broker::BrokerAccess;
use corriere::core::ConnectionFactory;

#[derive(Parser)]
struct Arguments {
    /// The feature to demonstrate.
    #[arg(value_parser = demos::NAMES)]
    feature: String,
    /// The URL of a running broker.
    #[arg(long)]
    url: Option<String>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { feature, url } = Arguments::parse();
    let (url, embedded) = match url {
        Some(url) => (url, None),
        None => {
            let app = Application::without_config().start().await?;
            (format!("vm://{}", app.broker()?.name()), Some(app))
        }
    };

    println!(
        "{}",
        demos::run(&feature, ConnectionFactory::from_url(&url)?).await?
    );

    if let Some(app) = embedded {
        app.stop().await;
    }
    Ok(())
}
