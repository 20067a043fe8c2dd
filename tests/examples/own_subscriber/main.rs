//! Test fixture that installs its own `tracing` subscriber, which writes to standard output.

use corriere::prelude::*;

#[corriere::main]
async fn main() -> Result<(), Error> {
    tracing::info!("installing the subscriber");
    tracing_subscriber::fmt().init();
    Application::without_config().start().await?.stop().await;
    Ok(())
}
