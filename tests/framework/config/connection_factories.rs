//! Tests connection factory settings, which can be given as configuration keys or as options in the
//! connection URL.

use corriere::core::{ConnectionFactory, Destination};
use corriere_core::client::has_bounded_extension;
use corriere_core::internal::ConnectionFactoryInternals;

use crate::errors;

const MAIN: &str = "[connection_factories.main]\n";

#[tokio::test]
async fn configuration_keys_are_applied_to_the_connection_factory() {
    let app = corriere::Application::without_config()
        .set("broker.name", "factory-keys")
        .set(
            "connection_factories.main.url",
            "vm://factory-keys?jms.sendTimeout=100",
        )
        .set(
            "connection_factories.main.client_id",
            "counter 1 & 2 = 100%",
        )
        .set("connection_factories.main.prefetch.queue", 7)
        .set("connection_factories.main.prefetch.durable", 8)
        .set("connection_factories.main.prefetch.browser", 9)
        .set(
            "connection_factories.main.prefetch.bounded_extension",
            false,
        )
        .set("connection_factories.main.optimize_acknowledge", true)
        .listeners([])
        .start()
        .await
        .unwrap();
    let factory: ConnectionFactory = app.bean("main").unwrap();
    assert_eq!(factory.prefetch(&Destination::queue("q").unwrap()), 7);
    assert_eq!(factory.prefetch(&Destination::topic("t").unwrap()), 1_000);
    assert_eq!(
        (factory.durable_prefetch(), factory.browser_prefetch()),
        (8, 9)
    );
    assert!(!has_bounded_extension(&factory) && factory.optimizes_acknowledge());

    let _first = factory.create_connection().await.unwrap();
    let second = factory.create_connection().await.unwrap_err().to_string();
    assert!(
        second.contains("client id `counter 1 & 2 = 100%` is in use"),
        "{second}"
    );
    app.stop().await;
}

#[test]
fn option_set_in_both_config_and_url_is_rejected() {
    for (option, key, line) in [
        ("jms.userName=a", "user", "user = \"a\""),
        ("jms.password=a", "password", "password = \"geheim\""),
        ("jms.clientID=a", "client_id", "client_id = \"a\""),
        ("jms.sendTimeout=1", "send_timeout", "send_timeout = \"1s\""),
        (
            "jms.prefetchPolicy.queuePrefetch=1",
            "prefetch.queue",
            "prefetch.queue = 1",
        ),
        (
            "jms.prefetchPolicy.topicPrefetch=1",
            "prefetch.topic",
            "prefetch.topic = 1",
        ),
        (
            "jms.prefetchPolicy.durableTopicPrefetch=1",
            "prefetch.durable",
            "prefetch.durable = 1",
        ),
        (
            "jms.prefetchPolicy.queueBrowserPrefetch=1",
            "prefetch.browser",
            "prefetch.browser = 1",
        ),
        (
            "jms.prefetchPolicy.all=1",
            "prefetch.queue",
            "prefetch.queue = 1",
        ),
        (
            "jms.prefetchPolicy.all=1",
            "prefetch.browser",
            "prefetch.browser = 1",
        ),
        (
            "jms.prefetchPolicy.boundedExtension=true",
            "prefetch.bounded_extension",
            "prefetch.bounded_extension = true",
        ),
        (
            "jms.optimizeAcknowledge=true",
            "optimize_acknowledge",
            "optimize_acknowledge = false",
        ),
    ] {
        let option_name = option.split('=').next().unwrap();
        assert_eq!(
            errors(&format!(
                "{MAIN}url = \"vm://local?jms.warnAboutUnstartedConnectionTimeout=1&{option}\"\n{line}"
            )),
            [format!(
                "`connection_factories.main.{key}` (config.toml:3:{}) is also set by option \
                 `{option_name}` of `connection_factories.main.url` (config.toml:2:7); expected only \
                 one of them",
                key.len() + 4
            )]
        );
    }
}

#[test]
fn error_for_an_invalid_factory_setting_points_to_its_key() {
    for (line, expected) in [
        (
            "user = \"\"",
            "`connection_factories.main.user` (config.toml:3:8) is \"\"; expected a non-empty string",
        ),
        (
            "prefetch = { queue = 32768 }",
            "`connection_factories.main.prefetch.queue` (config.toml:3:22) is `32768`; expected an \
             integer from 0 to 32767",
        ),
        (
            "send_timeout = \"0s\"",
            "`connection_factories.main.send_timeout` (config.toml:3:16) is \"0s\"; expected a \
             positive duration such as \"20s\", \"500ms\", \"2m\" or \"1h30m\"",
        ),
    ] {
        assert_eq!(
            errors(&format!("{MAIN}url = \"vm://local\"\n{line}")),
            [expected]
        );
    }
}
