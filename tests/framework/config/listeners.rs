//! Tests of listener settings: `enabled`, ack modes, prefetch and durable subscriptions.

use corriere::Application;
use corriere::config::Document;
use corriere::prelude::*;
use corriere_container::listener::AckMode;

use crate::first_lines;

#[jms_listener(queue = "orders", ack = "client")]
async fn on_order(_order: String, _delivery: Delivery) {}

#[jms_listener(queue = "emails")]
async fn on_email(_email: String) {}

const FACTORY: &str = "[connection_factories.main]\nurl = \"tcp://127.0.0.1:1\"\n";

fn application(text: &str) -> corriere::ApplicationBuilder {
    let document = Document::from_text("config.toml", &format!("{FACTORY}{text}")).unwrap();
    Application::from_document(document).listeners([on_order::DEF, on_email::DEF])
}

fn enabled_ids(text: &str) -> Vec<String> {
    let planned = application(text)
        .check()
        .unwrap_or_else(|error| panic!("{error}"));
    planned
        .listeners
        .iter()
        .map(|planned| planned.listener.id.to_owned())
        .collect()
}

fn check_errors(text: &str) -> Vec<String> {
    first_lines(&application(text).check().unwrap_err())
}

#[test]
fn disabled_listener_is_skipped_and_may_refer_to_undefined_components() {
    let destinations = "[destinations]\nemails = { queue = \"shop.emails\" }\n";
    assert_eq!(
        check_errors(destinations).len(),
        1,
        "`orders` is not in `[destinations]`"
    );
    let off = "[listeners.on_order]\nenabled = false\ncontainer = \"none\"\nmessage_converter = \"none\"\n";
    assert_eq!(
        enabled_ids(&format!(
            "{destinations}{off}[application]\nrequired_listeners = [\"on_order\"]\n"
        )),
        ["on_email"]
    );

    let container = "[listener_containers.default]\nenabled = false\n";
    assert_eq!(enabled_ids(container), [""; 0]);
    assert_eq!(
        enabled_ids(&format!(
            "{container}[listeners.on_order]\nenabled = true\n"
        )),
        ["on_order"]
    );
    let separate = "[listener_containers.mail]\n[listeners.on_email]\ncontainer = \"mail\"\n";
    assert_eq!(enabled_ids(&format!("{container}{separate}")), ["on_email"]);
    // Invalid values are still rejected.
    assert_eq!(
        check_errors("[listeners.on_order]\nenabled = \"no\"\n"),
        ["`listeners.on_order.enabled` (config.toml:4:11) is \"no\"; expected true or false"]
    );
}

#[test]
fn ack_mode_precedence_is_listener_then_attribute_then_container() {
    let modes = |text: &str| {
        let planned = application(text)
            .check()
            .unwrap_or_else(|error| panic!("{error}"));
        [0, 1].map(|index| planned.listeners[index].settings.acknowledge)
    };
    let container = "[listener_containers.default]\nack = \"transacted\"\n";
    assert_eq!(modes(""), [AckMode::Client, AckMode::Auto]);
    assert_eq!(modes(container), [AckMode::Client, AckMode::Transacted]);
    assert_eq!(
        modes(&format!(
            "{container}[listeners.on_order]\nack = \"manual\""
        ))[0],
        AckMode::Manual
    );
}

#[test]
fn prefetch_of_zero_is_accepted_at_every_level() {
    for text in [
        "[listeners.on_order]\nprefetch = 0",
        "[listener_containers.default]\nprefetch = 0",
        "[listeners.on_order]\nqueue = \"queue://orders?consumer.prefetchSize=0\"",
    ] {
        let planned = application(text)
            .check()
            .unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(planned.listeners[0].settings.prefetch, Some(0), "{text}");
    }
}

#[jms_listener(topic = "prices", subscription = "audit", client_id = "auditor")]
async fn on_audit(_price: String) {}

#[jms_listener(topic = "prices", subscription = "other")]
async fn on_audit_copy(_price: String) {}

fn durable(text: &str) -> Result<Vec<String>, Vec<String>> {
    let document = Document::from_text("config.toml", &format!("{FACTORY}{text}")).unwrap();
    let application =
        Application::from_document(document).listeners([on_audit::DEF, on_audit_copy::DEF]);
    let checked = application.check().map_err(|error| first_lines(&error))?;
    Ok(checked.listeners.iter().map(ToString::to_string).collect())
}

#[test]
fn client_id_of_a_durable_listener_defaults_to_the_connection_factory_client_id() {
    let rendered = durable("client_id = \"shop\"\n").unwrap();
    assert!(
        rendered[0].contains("subscription `audit` of client `auditor`"),
        "{rendered:?}"
    );
    assert!(
        rendered[1].contains("subscription `other` of client `shop`"),
        "{rendered:?}"
    );
    let rendered =
        durable("[listeners.on_audit_copy]\nclient_id = \"second\"\nsubscription = \"s\"\n")
            .unwrap();
    assert!(
        rendered[1].contains("subscription `s` of client `second`"),
        "{rendered:?}"
    );

    let messages = durable("").unwrap_err();
    assert_eq!(messages.len(), 1, "{messages:?}");
    for fragment in [
        "on_audit_copy.subscription",
        "\"other\"",
        "`client_id`",
        "`[listeners.on_audit_copy]`",
    ] {
        assert!(messages[0].contains(fragment), "{messages:?}");
    }
}

#[test]
fn listeners_sharing_a_client_id_need_distinct_subscriptions_and_the_same_factory() {
    let same_client = "[listeners.on_audit_copy]\nclient_id = 'auditor'\n";
    let other_factory = "connection_factory = 'other'\n[listeners.on_audit]\nconnection_factory = 'main'\n\
                         [connection_factories.other]\nurl = 'tcp://127.0.0.1:1'";
    for (text, remedy) in [
        ("subscription = 'audit'", "unique `subscription`"),
        (other_factory, "same connection factory"),
    ] {
        let messages = durable(&format!("{same_client}{text}")).unwrap_err();
        assert_eq!(messages.len(), 1, "{messages:?}");
        for fragment in ["client id `auditor`", "listener `on_audit`", remedy] {
            assert!(messages[0].contains(fragment), "{messages:?}");
        }
    }
}

#[jms_listener(queue = "${env:QUEUE:-q}", concurrency = "${env:WORKERS}")]
async fn with_placeholders() {}

#[test]
fn placeholders_in_the_listener_attribute_are_expanded_and_validated() {
    let check = |variables: &[(&str, &str)]| {
        let document = Document::new().with_environment(variables.iter().copied());
        let report = Application::from_document(document)
            .listeners([with_placeholders::DEF])
            .check();
        report
            .map(|report| report.listeners[0].to_string())
            .map_err(|error| error.to_string())
    };
    assert!(
        check(&[("WORKERS", "2-3")])
            .unwrap()
            .contains("queue://q, ack auto, concurrency 2-3")
    );
    assert!(
        check(&[("WORKERS", "1"), ("QUEUE", "orders")])
            .unwrap()
            .contains("queue://orders,")
    );

    for variables in [&[][..], &[("WORKERS", "many")]] {
        let error = check(variables).unwrap_err();
        assert!(
            error.contains(file!()) && error.contains("`WORKERS`"),
            "{error}"
        );
    }
}

#[test]
fn invalid_subscription_settings_are_rejected() {
    assert_eq!(
        check_errors("[listeners.on_order]\nsubscription = \"audit\"\nclient_id = \"me\"\n"),
        [
            "`listeners.on_order.subscription` (config.toml:4:16) is \"audit\"; expected a topic \
             listener, because queue `orders` cannot have subscriptions"
        ]
    );
    assert_eq!(
        check_errors("[listeners.on_email]\nclient_id = \"me\"\n"),
        [
            "`listeners.on_email.client_id` (config.toml:4:13) is \"me\"; expected `durable` or `subscription` to \
             be set too, because only durable subscriptions need a client id"
        ]
    );
    assert_eq!(
        check_errors(
            "[listeners.on_email]\ntopic = \"t\"\nsubscription = \" \"\nclient_id = \"me\"\n"
        ),
        [
            "`listeners.on_email.subscription` (config.toml:5:16) is \" \"; expected a name of at most \
           1,024 bytes, without control characters"
        ]
    );

    let with_newline =
        "[listeners.on_email]\ntopic = \"t\"\nsubscription = \"a\\nb\"\nclient_id = \"me\"\n";
    assert_eq!(
        check_errors(with_newline).len(),
        1,
        "{:?}",
        check_errors(with_newline)
    );
}
