//! Tests of application startup and shutdown.

use std::process::ExitCode;

use corriere::prelude::*;
use corriere::templates::MessageConverter;
use corriere_config::internal::DestinationsInternals;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_tests::process::in_child_process;

use crate::{application, startup_errors};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u64,
    email: String,
}

/// A typical application configuration.
const CONFIG: &str = r#"
    [broker]
    name = "life"

    [connection_factories.main]
    url = "vm://life?jms.redeliveryPolicy.maximumRedeliveries=6"

    [destinations]
    orders = { queue = "shop.orders" }

    [message_converters.json]
    type = "json"

    [templates.order_template]
    connection_factory = "main"
    default_destination = "orders"
    receive_timeout = "5s"
    message_converter = "json"

    [listener_containers.default]
    connection_factory = "main"
    concurrency = "1-4"
    shutdown_timeout = "20s"
"#;

#[tokio::test]
async fn application_starts_from_config_file() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("config.toml");
    std::fs::write(&path, CONFIG).unwrap();

    let app = Application::from_config(&path)
        .unwrap()
        .data_directory(folder.path())
        .listeners([])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("order_template").unwrap();
    template
        .convert_and_send(&Order {
            id: 7,
            email: "a@b".to_owned(),
        })
        .await
        .unwrap();
    let order: Option<Order> = template.receive_and_convert().await.unwrap();
    assert_eq!(
        order,
        Some(Order {
            id: 7,
            email: "a@b".to_owned()
        })
    );
    assert!(app.stop().await.is_clean());
}

#[tokio::test]
async fn broker_name_can_be_reused_after_the_application_stops() {
    let text = "[broker]\nname = \"again\"";
    for _ in 0..2 {
        application(text)
            .listeners([])
            .start()
            .await
            .unwrap()
            .stop()
            .await;
    }
    let running = application(text).listeners([]).start().await.unwrap();
    let errors = startup_errors(application(text).listeners([])).await;
    assert_eq!(
        errors,
        [
            "cannot start the embedded broker: a broker named `again` is already running in this process"
        ]
    );
    drop(running);
    application(text).listeners([]).start().await.unwrap();
}

#[tokio::test]
async fn failed_start_leaves_no_broker_running() {
    let text = "[broker]\nname = \"failing\"";
    let errors = startup_errors(
        application(text)
            .listeners([])
            .set("application.required_listeners", vec!["missing"]),
    )
    .await;
    assert!(
        errors[0]
            .starts_with("`application.required_listeners`: required listener `missing` not found"),
        "{errors:?}"
    );
    application(text).listeners([]).start().await.unwrap();
}

#[tokio::test]
async fn templates_and_connection_factories_are_available_as_beans() {
    let app = application(CONFIG)
        .set("broker.name", "beans")
        .set("connection_factories.main.url", "vm://beans")
        .listeners([])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("order_template").unwrap();
    let factory: corriere::core::ConnectionFactory = app.bean("main").unwrap();
    assert!(template.connection_factory().is_same(&factory));
    assert!(
        app.bean_by_type::<JmsTemplate>()
            .unwrap()
            .connection_factory()
            .is_same(&factory)
    );

    let converter: Bean<dyn MessageConverter> = app.bean("json").unwrap();
    assert_eq!(converter.decode::<u8>(&Message::from_text("7")).unwrap(), 7);
    assert_eq!(
        app.bean::<JmsTemplate>("order_templte")
            .unwrap_err()
            .to_string(),
        "no bean named `order_templte` (did you mean `order_template`?); available: `main: \
         corriere_core::client::factory::ConnectionFactory`, `json: dyn \
         corriere_templates::converter::MessageConverter`, `order_template: \
         corriere_templates::template::JmsTemplate`"
    );
}

#[tokio::test]
async fn template_resolves_configured_destination_names() {
    let app = application(CONFIG)
        .set("broker.name", "names")
        .set("connection_factories.main.url", "vm://names")
        .listeners([])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("order_template").unwrap();
    template
        .convert_and_send_to("orders", "by name")
        .await
        .unwrap();
    let received: Option<String> = template
        .receive_and_convert_from("queue://shop.orders")
        .await
        .unwrap();
    assert_eq!(received.as_deref(), Some("by name"));

    let error = template
        .convert_and_send_to("order", "nowhere")
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`[destinations]` has no key `order` (did you mean `orders`?)"),
        "{error}"
    );
}

/// The `Debug` output must be readable because Rust uses it to print an error returned from `main`.
#[test]
fn debug_format_of_an_error_is_human_readable() {
    #[corriere::main]
    async fn main() -> Result<(), Error> {
        Application::from_config("no/such/config.toml")?
            .start()
            .await?
            .run_until_shutdown()
            .await
    }

    in_child_process(|| assert_eq!(main(), ExitCode::FAILURE));
    let shown = format!(
        "{:?}",
        Application::from_config("no/such/config.toml").unwrap_err()
    );
    assert!(
        shown.starts_with("cannot read configuration file")
            && shown.contains("/no/such/config.toml`: "),
        "{shown}"
    );
}

#[test]
fn top_level_error_type_wraps_other_errors_and_is_smaller_than_128_bytes() {
    fn resolve(name: &str) -> Result<corriere::core::Destination, Error> {
        Ok(corriere::config::Destinations::from_table(Vec::new()).resolve(name)?)
    }
    fn set_invalid_property(message: &mut Message) -> Result<(), Error> {
        message.set_property("not a name", 1)?;
        Ok(())
    }
    fn empty_queue_name() -> Result<corriere::core::Destination, Error> {
        Ok(corriere::core::Destination::queue("")?)
    }
    fn parse_concurrency(text: &str) -> Result<corriere::listener::Concurrency, Error> {
        Ok(text.parse()?)
    }
    assert!(matches!(resolve("a").unwrap_err(), Error::Destination(_)));
    assert!(matches!(
        set_invalid_property(&mut Message::from_text("")).unwrap_err(),
        Error::Client(_)
    ));
    assert!(empty_queue_name().is_err() && parse_concurrency("0").is_err());
    // Clippy's `result_large_err` fires at 128 bytes.
    assert!(size_of::<Error>() < 128, "{} bytes", size_of::<Error>());
    assert!(size_of::<corriere::config::ConfigError>() < 128);
}

#[test]
fn async_main_can_spawn_tasks_and_return_a_custom_exit_code() {
    #[corriere::main]
    async fn main() -> Result<ExitCode, std::num::ParseIntError> {
        let code: u8 = tokio::spawn(async { "7".parse() }).await.unwrap()?;
        Ok(code.into())
    }

    in_child_process(|| assert_eq!(main(), ExitCode::from(7)));
}
