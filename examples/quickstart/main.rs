//! A complete application that needs no configuration file. Press Ctrl-C to stop it.
use corriere::prelude::*;

#[jms_listener(queue = "greetings")]
async fn on_greeting(name: String) {
    println!("Hello, {name}!");
}

#[corriere::main]
async fn main() -> Result<(), Error> {
    // A service calls `Application::start()`, and so keeps its messages in the directory `data`.
    let builder = Application::builder().set("broker.persistent", false);
    let app = builder.start().await?;
    app.template()?
        .convert_and_send_to("greetings", "world")
        .await?;

    app.run_until_shutdown().await
}
