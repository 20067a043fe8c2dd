//! Tests of listener settings: `enabled`, ack modes, prefetch and durable subscriptions.

use corriere::application::Application;
use corriere::config::Document;
use corriere::listener::AckMode;
use corriere::prelude::*;

use crate::{errors, first_lines};

#[jms_listener(queue = "orders", ack = "client")]
async fn on_order(_order: String) {}

#[jms_listener(queue = "emails")]
async fn on_email(_email: String) {}

const FACTORY: &str = "[connection_factories.main]\nurl = \"tcp://127.0.0.1:1\"\n";

fn application(text: &str) -> corriere::ApplicationBuilder {
    let document = Document::from_text("config.toml", &format!("{FACTORY}{text}")).unwrap();
    Application::from_document(document).listeners([on_order::DEF, on_email::DEF])
}

fn enabled_ids(text: &str) -> Vec<String> {
    let planned = application(text).check().unwrap_or_else(|error| panic!("{error}"));
    planned.listeners.iter().map(|planned| planned.listener.id.to_owned()).collect()
}

fn check_errors(text: &str) -> Vec<String> {
    first_lines(&application(text).check().unwrap_err())
}

#[test]
fn disabled_listener_is_skipped_and_may_refer_to_undefined_components() {
    let destinations = "[destinations]\nemails = { queue = \"shop.emails\" }\n";
    assert_eq!(check_errors(destinations).len(), 1, "`orders` is not in `[destinations]`");
    let off = "[listeners.on_order]\nenabled = false\ncontainer = \"none\"\nmessage_converter = \"none\"\n";
    assert_eq!(
        enabled_ids(&format!("{destinations}{off}[application]\nrequired_listeners = [\"on_order\"]\n")),
        ["on_email"]
    );

    let container = "[listener_containers.default]\nenabled = false\n";
    assert_eq!(enabled_ids(container), [""; 0]);
    assert_eq!(enabled_ids(&format!("{container}[listeners.on_order]\nenabled = true\n")), ["on_order"]);
    let separate = "[listener_containers.mail]\n[listeners.on_email]\ncontainer = \"mail\"\n";
    assert_eq!(enabled_ids(&format!("{container}{separate}")), ["on_email"]);
    // Invalid values are still rejected.
    assert_eq!(
        check_errors("[listeners.on_order]\nenabled = \"no\"\n"),
        ["`listeners.on_order.enabled` (config.toml:4:11) is \"no\"; expected true or false"]
    );
}

#[test]
fn transacted_flag_overrides_the_configured_ack_mode() {
    let mode = |text: &str| {
        let planned = application(text).check().unwrap_or_else(|error| panic!("{error}"));
        planned.listeners[0].settings.acknowledge
    };
    let container = "[listener_containers.default]\ntransacted = true\n";
    assert_eq!(mode(""), AckMode::Client);
    assert_eq!(mode(container), AckMode::Transacted);
    assert_eq!(mode(&format!("{container}[listeners.on_order]\nack = \"manual\"")), AckMode::Transacted);
    assert_eq!(mode(&format!("{container}[listeners.on_order]\ntransacted = false")), AckMode::Client);
    assert_eq!(mode("[listeners.on_order]\ntransacted = true\nack = \"transacted\""), AckMode::Transacted);
}

#[test]
fn transacted_ack_mode_is_rejected_if_the_transacted_flag_is_false() {
    let expected = |transacted: &str, ack: &str| {
        vec![format!(
            "{transacted} is in conflict with {ack}, which is \"transacted\"; expected `transacted = \
             true` or a different ack mode"
        )]
    };
    for table in ["listeners.on_order", "listener_containers.unused"] {
        assert_eq!(
            errors(&format!("[{table}]\nack = \"transacted\"\ntransacted = false")),
            expected(
                &format!("`{table}.transacted` (config.toml:3:14)"),
                &format!("`{table}.ack` (config.toml:2:7)")
            )
        );
    }
    assert_eq!(
        check_errors(
            "[listener_containers.default]\ntransacted = false\n[listeners.on_order]\nack = \"transacted\"\n"
        ),
        expected(
            "`listener_containers.default.transacted` (config.toml:4:14)",
            "`listeners.on_order.ack` (config.toml:6:7)"
        )
    );
}

#[test]
fn listener_prefetch_of_zero_is_a_configuration_error() {
    for table in ["listeners.on_order", "listener_containers.default"] {
        assert_eq!(
            errors(&format!("[{table}]\nprefetch = 0")),
            [format!("`{table}.prefetch` (config.toml:2:12) is `0`; expected a message count of at least 1")]
        );
    }
    let destination = "[listeners.on_order]\nqueue = \"queue://orders?consumer.prefetchSize=0\"\n";
    assert_eq!(
        check_errors(destination),
        ["`listeners.on_order.queue` (config.toml:4:9) is a destination with \
             `consumer.prefetchSize=0`; expected a prefetch of at least 1 for a listener"]
    );
    assert_eq!(
        enabled_ids(&format!("{destination}prefetch = 1")).len(),
        2,
        "listener prefetch should override the destination option"
    );
}

#[jms_listener(topic = "prices", subscription = "audit", client_id = "auditor")]
async fn on_audit(_price: String) {}

#[jms_listener(topic = "prices", subscription = "other")]
async fn on_audit_copy(_price: String) {}

fn durable(text: &str) -> Result<Vec<String>, Vec<String>> {
    let document = Document::from_text("config.toml", &format!("{FACTORY}{text}")).unwrap();
    let application = Application::from_document(document).listeners([on_audit::DEF, on_audit_copy::DEF]);
    let checked = application.check().map_err(|error| first_lines(&error))?;
    Ok(checked.listeners.iter().map(ToString::to_string).collect())
}

#[test]
fn client_id_of_a_durable_listener_defaults_to_the_connection_factory_client_id() {
    let rendered = durable("client_id = \"shop\"\n").unwrap();
    assert!(rendered[0].contains("subscription `audit` of client `auditor`"), "{rendered:?}");
    assert!(rendered[1].contains("subscription `other` of client `shop`"), "{rendered:?}");
    let rendered =
        durable("[listeners.on_audit_copy]\nclient_id = \"second\"\nsubscription = \"s\"\n").unwrap();
    assert!(rendered[1].contains("subscription `s` of client `second`"), "{rendered:?}");

    let messages = durable("").unwrap_err();
    assert_eq!(messages.len(), 1, "{messages:?}");
    for fragment in ["on_audit_copy.subscription", "\"other\"", "`client_id`", "`[listeners.on_audit_copy]`"]
    {
        assert!(messages[0].contains(fragment), "{messages:?}");
    }
}

#[test]
fn listeners_sharing_a_client_id_need_distinct_subscriptions_and_the_same_factory() {
    let same_client = "[listeners.on_audit_copy]\nclient_id = 'auditor'\n";
    let other_factory = "connection_factory = 'other'\n[listeners.on_audit]\nconnection_factory = 'main'\n\
                         [connection_factories.other]\nurl = 'tcp://127.0.0.1:1'";
    for (text, remedy) in
        [("subscription = 'audit'", "unique `subscription`"), (other_factory, "same connection factory")]
    {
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
        let report = Application::from_document(document).listeners([with_placeholders::DEF]).check();
        report.map(|report| report.listeners[0].to_string()).map_err(|error| error.to_string())
    };
    assert!(check(&[("WORKERS", "2-3")]).unwrap().contains("queue://q, ack auto, concurrency 2-3"));
    assert!(check(&[("WORKERS", "1"), ("QUEUE", "orders")]).unwrap().contains("queue://orders,"));
    for variables in [&[][..], &[("WORKERS", "many")]] {
        let error = check(variables).unwrap_err();
        assert!(error.contains(file!()) && error.contains("`WORKERS`"), "{error}");
    }
}

#[test]
fn invalid_subscription_settings_are_rejected() {
    assert_eq!(
        check_errors("[listeners.on_order]\nsubscription = \"audit\"\nclient_id = \"me\"\n"),
        ["`listeners.on_order.subscription` (config.toml:4:16) is \"audit\"; expected a topic \
             listener, because queue `orders` cannot have subscriptions"]
    );
    assert_eq!(
        check_errors("[listeners.on_email]\nclient_id = \"me\"\n"),
        [
            "`listeners.on_email.client_id` (config.toml:4:13) is \"me\"; expected `durable` or `subscription` to \
             be set too, because only durable subscriptions need a client id"
        ]
    );
    assert_eq!(
        check_errors("[listeners.on_email]\ntopic = \"t\"\nsubscription = \" \"\nclient_id = \"me\"\n"),
        ["`listeners.on_email.subscription` (config.toml:5:16) is \" \"; expected a name of at most \
           1,024 bytes, without control characters"]
    );
    let with_newline = "[listeners.on_email]\ntopic = \"t\"\nsubscription = \"a\\nb\"\nclient_id = \"me\"\n";
    assert_eq!(check_errors(with_newline).len(), 1, "{:?}", check_errors(with_newline));
}
