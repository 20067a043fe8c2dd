//! The order service that the clients in the neighbouring directories call. It runs until you press
//! Ctrl-C.

mod listeners;

use corriere::prelude::*;

#[corriere::main]
async fn main() -> Result<(), Error> {
    let config = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/service/config.toml");
    Application::from_config(config)?
        .start()
        .await?
        .run_until_shutdown()
        .await
}
