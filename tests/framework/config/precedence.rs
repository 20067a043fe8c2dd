//! Tests which source wins when a setting is given more than once, and how references between
//! components are resolved.

use corriere::application::PlannedListener;
use corriere::config::{ConfigError, Document};
use corriere::prelude::*;
use corriere::{Application, ApplicationBuilder};
use corriere_container::listener::AckMode;

use crate::first_lines;

#[jms_listener(
    queue = "orders",
    ack = "transacted",
    concurrency = "2-8",
    send_to = "emails"
)]
async fn on_order(_order: String) -> String {
    String::new()
}

#[jms_listener(queue = "orders")]
async fn on_plain_order(_order: String) {}

#[jms_listener(topic = "prices")]
async fn on_price(_price: String) {}

fn application(text: &str, environment: &[(&str, &str)]) -> ApplicationBuilder {
    let document = Document::from_text("config.toml", text)
        .unwrap()
        .with_environment(environment.iter().copied());
    Application::from_document(document).listeners([
        on_order::DEF,
        on_plain_order::DEF,
        on_price::DEF,
    ])
}

fn planned(text: &str, listener: &str) -> PlannedListener {
    let planned = application(text, &[])
        .check()
        .unwrap_or_else(|error| panic!("{error}"));
    planned
        .listeners
        .into_iter()
        .find(|planned| planned.listener.id == listener)
        .unwrap()
}

fn check_errors(text: &str) -> Vec<String> {
    first_lines(&application(text, &[]).check().unwrap_err())
}

const BASE: &str = "[connection_factories.main]\nurl = \"tcp://127.0.0.1:1\"\n";

#[test]
fn unset_keys_use_defaults() {
    let planned = planned(BASE, "on_plain_order");
    assert_eq!(planned.settings.concurrency.to_string(), "1-1");
    assert_eq!(planned.settings.acknowledge, AckMode::Auto);
    assert_eq!(planned.settings.prefetch, None);
    assert_eq!(planned.settings.shutdown_timeout, secs(20));
    assert_eq!(planned.container, "default");
    assert_eq!(planned.connection_factory, "main");
}

#[test]
fn listener_config_overrides_the_attribute_which_overrides_the_container_config() {
    let container =
        "[listener_containers.default]\nconcurrency = \"3-3\"\nack = \"client\"\nprefetch = 1\n";
    let plain = planned(&format!("{BASE}{container}"), "on_plain_order").settings;
    assert_eq!(
        (
            plain.concurrency.to_string().as_str(),
            plain.acknowledge,
            plain.prefetch
        ),
        ("3-3", AckMode::Client, Some(1))
    );

    let attribute = planned(&format!("{BASE}{container}"), "on_order").settings;
    assert_eq!(attribute.concurrency.to_string(), "2-8");
    assert_eq!(attribute.acknowledge, AckMode::Transacted);
    assert_eq!(attribute.prefetch, Some(1));
    assert_eq!(attribute.send_to.unwrap().name(), "emails");

    let overrides = "[listeners.on_order]\nconcurrency = \"4-16\"\nack = \"auto\"\nqueue = \"other\"\nsend_to = \"topic://sent\"\nprefetch = 7\n";
    let overrides = planned(&format!("{BASE}{container}{overrides}"), "on_order").settings;
    assert_eq!(overrides.concurrency.to_string(), "4-16");
    assert_eq!(overrides.acknowledge, AckMode::Auto);
    assert_eq!(overrides.prefetch, Some(7));
    assert_eq!(overrides.destination.to_string(), "queue://other");
    assert_eq!(overrides.send_to.unwrap().to_string(), "topic://sent");
}

/// Also checks that the listener's `Display` output shows the effective prefetch size.
#[test]
fn prefetch_precedence_is_listener_then_destination_then_container() {
    let prefetch = |text: &str| {
        let planned = planned(&format!("{BASE}{text}"), "on_plain_order");
        let prefetch = planned.settings.prefetch.unwrap();
        assert!(
            planned
                .to_string()
                .contains(&format!(", prefetch {prefetch},")),
            "{planned}"
        );
        prefetch
    };
    let destination = "queue = \"orders?consumer.prefetchSize=4\"\n";
    let container = "[listener_containers.default]\nprefetch = 2\n";
    assert_eq!(
        prefetch(&format!("[listeners.on_plain_order]\n{destination}")),
        4
    );
    assert_eq!(
        prefetch(&format!(
            "[listeners.on_plain_order]\n{destination}{container}"
        )),
        4
    );
    assert_eq!(
        prefetch(&format!(
            "[listeners.on_plain_order]\nprefetch = 7\n{destination}{container}"
        )),
        7
    );
    assert_eq!(prefetch(container), 2);
}

#[test]
fn config_precedence_is_code_then_environment_then_file() {
    let text = format!("{BASE}[listeners.on_order]\nprefetch = 1\n");
    let variable = [("CORRIERE__LISTENERS__ON_ORDER__PREFETCH", "2")];
    let prefetch = |builder: ApplicationBuilder| {
        builder.check().unwrap().listeners[0]
            .settings
            .prefetch
            .unwrap()
    };
    assert_eq!(prefetch(application(&text, &[])), 1);
    assert_eq!(prefetch(application(&text, &variable)), 2);
    assert_eq!(
        prefetch(application(&text, &variable).set("listeners.on_order.prefetch", 3)),
        3
    );
}

#[test]
fn unknown_config_key_is_rejected_even_if_it_is_set_in_code() {
    let error = application(BASE, &[])
        .set("listeners.on_order.prefech", 3)
        .check()
        .unwrap_err();
    let ConfigError::UnknownKey {
        location, nearest, ..
    } = error
    else {
        panic!("{error}")
    };
    assert_eq!(location.to_string(), "`listeners.on_order.prefech`");
    assert_eq!(nearest.as_deref(), Some("prefetch"));
}

#[test]
fn config_key_paths_set_in_code_may_contain_quoted_segments() {
    let planned = Application::from_document(Document::from_text("config.toml", BASE).unwrap())
        .listeners([on_plain_order::DEF])
        .set("destinations.\"Orders.IN\".queue", "shop.orders")
        .set("listeners.'on_plain_order'.queue", "Orders.IN")
        .check()
        .unwrap();
    assert_eq!(
        planned.listeners[0].settings.destination.name(),
        "shop.orders"
    );

    for key in [
        "",
        "listeners.",
        "listeners..prefetch",
        "listeners.on order.prefetch",
        "listeners.\"on_order.prefetch",
    ] {
        let error = application(BASE, &[]).set(key, 3).check().unwrap_err();
        assert_eq!(
            error.to_string(),
            format!(
                "invalid key path `{key}` set in code; expected dot-separated names, quoted if they \
                 contain special characters, such as `templates.\"order.template\".priority`"
            )
        );
    }
}

#[test]
fn topic_listener_is_limited_to_one_worker() {
    let container = format!("{BASE}[listener_containers.default]\nconcurrency = \"1-4\"\n");
    assert_eq!(
        planned(&container, "on_price")
            .settings
            .concurrency
            .to_string(),
        "1-1"
    );
    assert_eq!(
        check_errors(&format!("{BASE}[listeners.on_price]\nconcurrency = \"2\"")),
        [
            "`listeners.on_price.concurrency` (config.toml:4:15) is \"1-2\"; expected \"1\" or a `shared` subscription, because \
             every worker on topic `prices` would receive every message"
        ]
    );
}

#[test]
fn references_to_undefined_components_are_rejected() {
    assert_eq!(
        check_errors(&format!(
            "{BASE}[templates.t]\nconnection_factory = \"mian\""
        )),
        [
            "`templates.t.connection_factory` (config.toml:4:22): unknown connection factory `mian` \
             (did you mean `main`?); available: `main`"
        ]
    );
    assert_eq!(
        check_errors(&format!("{BASE}[listeners.on_ordr]\nprefetch = 1"))[0]
            .split("; available:")
            .next(),
        Some(
            "`listeners.on_ordr` (config.toml:3:1): unknown listener `on_ordr` (did you mean \
             `on_order`?)"
        )
    );
    assert_eq!(
        check_errors(&format!("{BASE}[message_converters.mine]\ntype = \"jsn\"")),
        [
            "`message_converters.mine.type` (config.toml:4:8): unknown message converter type `jsn` \
             (did you mean `json`?); available: `bytes`, `composite`, `json`, `map`, `msgpack`, \
             `object`, `shop`, `soap`, `soap12`, `text`, `xml`"
        ]
    );
    assert_eq!(
        check_errors(&format!(
            "{BASE}[templates.t]\nmessage_converter = \"yaml\""
        )),
        [
            "`templates.t.message_converter` (config.toml:4:21): unknown message converter `yaml`; \
             available: `bytes`, `composite`, `json`, `map`, `msgpack`, \
             `object`, `shop`, `soap`, `soap12`, `text`, `xml`"
        ]
    );
    assert_eq!(
        check_errors(&format!("{BASE}[listeners.on_order]\ncontainer = \"slow\"")),
        [
            "`listeners.on_order.container` (config.toml:4:13): unknown listener container `slow`; \
             available: none"
        ]
    );
    assert_eq!(
        check_errors(&format!(
            "{BASE}[application]\nrequired_listeners = [\"on_order\", \"on_mail\"]"
        ))[0]
            .split("; available:")
            .next(),
        Some(
            "`application.required_listeners` (config.toml:4:36): required listener `on_mail` not found"
        )
    );
}

mod shop {
    use corriere::templates::{BytesConverter, TextConverter};
    use corriere_templates::ConverterType;
    use std::sync::Arc;

    corriere::__private::inventory::submit! {
        ConverterType::new::<TextConverter>("shop", || Arc::new(TextConverter))
    }
    corriere::__private::inventory::submit! {
        ConverterType::new::<BytesConverter>("shop", || Arc::new(BytesConverter))
    }
}

/// Two converter types are registered under the same name. Using that name must be an error,
/// because otherwise the linker's ordering would silently decide which type is instantiated.
#[test]
fn ambiguous_converter_name_is_rejected() {
    let both = "message converter type `shop` is registered by \
         `corriere_templates::converter::bytes::BytesConverter` and \
         `corriere_templates::converter::text::TextConverter`; give each a unique name";
    assert_eq!(
        check_errors(&format!(
            "{BASE}[message_converters.m]\ntype = \"shop\"\n[templates.t]\nmessage_converter = \"m\""
        )),
        [format!(
            "`message_converters.m.type` (config.toml:4:8): {both}"
        )]
    );
    assert_eq!(
        check_errors(&format!(
            "{BASE}[templates.t]\nmessage_converter = \"shop\""
        )),
        [format!(
            "`templates.t.message_converter` (config.toml:4:21): {both}"
        )]
    );
}

#[test]
fn listener_destination_must_be_defined_in_the_destinations_table() {
    let text = format!(
        "{BASE}[destinations]\norders = {{ queue = \"shop.orders\" }}\nprice = {{ topic = \"shop.prices\" }}\nmails = {{ queue = \"m\" }}"
    );
    // Strip the attribute's source position, which changes whenever this file is edited.
    let check_errors = |text: &str| -> Vec<String> {
        let strip_location = |error: String| {
            let (before, after) = error.split_once(&format!(" ({}:", file!())).unwrap();
            format!("{before}{}", after.split_once(')').unwrap().1)
        };
        check_errors(text).into_iter().map(strip_location).collect()
    };
    let known = "available: `orders`, `price`, `mails`; to name a destination directly, use `queue://NAME` or \
         `topic://NAME`";
    assert_eq!(
        check_errors(&text),
        [
            format!(
                "`listeners.on_order.send_to`: `[destinations]` has no key `emails` (did you \
                 mean `mails`?); {known}"
            ),
            format!(
                "`listeners.on_price.topic`: `[destinations]` has no key `prices` (did you \
                 mean `price`?); {known}"
            ),
        ]
    );
}

#[test]
fn error_for_a_missing_connection_factory_mentions_the_listener() {
    let errors = check_errors(&format!(
        "{BASE}[connection_factories.other]\nurl = \"tcp://127.0.0.1:1\""
    ));
    assert_eq!(errors.len(), 3, "{errors:?}");
    assert_eq!(
        errors[1],
        "listener `on_plain_order` has no connection factory: \
         `listener_containers.default.connection_factory` is required unless exactly one factory is \
         defined; available: `main`, `other`"
    );
}

#[test]
fn invalid_url_produces_only_one_configuration_error() {
    let errors = check_errors(
        "[connection_factories.main]\nurl = \"vm://x?jms.redeliveryPolicy.maximumRedeliverie=6\"",
    );
    assert_eq!(errors.len(), 1, "{errors:?}");
    assert!(
        errors[0].starts_with("`connection_factories.main.url` (config.toml:2:15): "),
        "{errors:?}"
    );
    assert!(
        errors[0].contains("jms.redeliveryPolicy.maximumRedeliveries"),
        "{errors:?}"
    );
}

#[test]
fn embedded_broker_provides_default_connection_factory() {
    let planned = planned("[broker]\nname = \"alone\"", "on_order");
    assert_eq!(planned.connection_factory, "default");
    assert_eq!(planned.settings.factory.url(), "vm://alone");
}
