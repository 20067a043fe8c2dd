//! Tests overriding settings with environment variables. The variables are passed as a map, so the
//! process environment is not modified.

use std::path::Path;
use std::time::Duration;

use corriere::__private::BeanSettings;
use corriere::config::{Document, Origin};
use corriere::core::Priority;
use corriere::listener::Concurrency;
use corriere::templates::ReceiveTimeout;
use corriere_config::internal::{DocumentInternals, LocationInternals};
use corriere_container::config::{Configuration, Preset};
use corriere_tests::log_capture::LogCapture;

use crate::{BrokerTable, first_lines};

const FILE: &str = r#"
    [broker]
    name = "local"

    [templates.order_template]
    receive_timeout = "60s"

    [templates.order]
    receive_timeout = "60s"

    [destinations]
    orders = { queue = "shop.orders" }

    [beans.mailer]
    type = "smtp_mailer"
    passWord = "00123"
"#;

fn document(environment: &[(&str, &str)]) -> Document {
    Document::from_text("config.toml", FILE)
        .unwrap()
        .with_environment(environment.iter().copied())
}

fn read(environment: &[(&str, &str)]) -> Configuration {
    document(environment)
        .read(&["on_order"])
        .unwrap_or_else(|error| panic!("{error}"))
}

fn assert_rejected(variable: &str, expected: &str) {
    let error = document(&[(variable, "x")])
        .read(&["on_order"])
        .unwrap_err();
    assert_eq!(first_lines(&error), [expected]);
}

fn receive_timeout(configuration: &Configuration, template: &str) -> ReceiveTimeout {
    configuration
        .templates
        .get(template)
        .unwrap()
        .receive_timeout
}

#[test]
fn env_var_overrides_the_config_file_and_is_recorded_as_the_origin_of_the_value() {
    let configuration = read(&[
        ("CORRIERE__DESTINATIONS__ORDERS__QUEUE", "other"),
        ("CORRIERE__BEANS__MAILER__TYPE", "t"),
    ]);
    assert_eq!(
        configuration.destinations.queue("orders").unwrap().name(),
        "other"
    );

    let origin = configuration
        .beans
        .get("mailer")
        .unwrap()
        .bean_type
        .location
        .origin();
    assert_eq!(
        *origin,
        Origin::Environment {
            variable: "CORRIERE__BEANS__MAILER__TYPE".to_owned()
        }
    );
}

#[test]
fn message_store_can_be_configured_through_environment_variables() {
    let configuration = read(&[
        ("CORRIERE__BROKER__DATA_DIRECTORY", "/var/lib/shop"),
        ("CORRIERE__BROKER__SYNC_ON_WRITE", "false"),
        ("CORRIERE__BROKER__STORE__MAX_FILE_LENGTH", "1MiB"),
        ("CORRIERE__BROKER__STORE__CLEANUP_INTERVAL", "5000"),
    ]);
    let broker = configuration.broker().unwrap();
    let data_directory = broker.data_directory.unwrap();
    assert_eq!(data_directory.value, Path::new("/var/lib/shop"));
    let variable = "CORRIERE__BROKER__DATA_DIRECTORY".to_owned();
    assert_eq!(
        *data_directory.location.origin(),
        Origin::Environment { variable }
    );
    assert!(!broker.sync_on_write);
    assert_eq!(broker.store.max_file_length, 1 << 20);
    assert_eq!(broker.store.cleanup_interval, Duration::from_secs(5));
}

#[test]
fn list_value_can_be_written_as_an_array_or_separated_by_commas() {
    let addresses = |value: &str| {
        let broker = read(&[("CORRIERE__BROKER__LISTEN", value)])
            .broker()
            .unwrap();
        broker.listen.unwrap().value
    };
    assert_eq!(addresses(r#"["tcp://127.0.0.1:0"]"#), ["tcp://127.0.0.1:0"]);
    assert_eq!(
        addresses(r#" [ "tcp://[::1]:0", "tcp://127.0.0.1:1" ] "#),
        ["tcp://[::1]:0", "tcp://127.0.0.1:1"]
    );
    assert_eq!(
        addresses("tcp://[::1]:0, tcp://127.0.0.1:1"),
        ["tcp://[::1]:0", "tcp://127.0.0.1:1"]
    );
    assert!(addresses("[]").is_empty() && addresses("").is_empty());
}

#[test]
fn malformed_list_is_rejected() {
    for value in ["[tcp://127.0.0.1:0]", "[1]", "[\"a\""] {
        let error = document(&[("CORRIERE__BROKER__LISTEN", value)])
            .read(&["on_order"])
            .unwrap_err();
        assert_eq!(
            first_lines(&error),
            [format!(
                "`broker.listen` (environment variable CORRIERE__BROKER__LISTEN) is \"{value}\"; expected a list of \
                 addresses such as [\"tcp://127.0.0.1:61616\"]"
            )]
        );
    }
}

#[test]
fn broker_preset_can_be_selected_through_an_environment_variable() {
    let broker = read(&[("CORRIERE__BROKER__PRESET", "activemq")])
        .broker()
        .unwrap();
    assert_eq!(broker.preset, Some(Preset::ActiveMq));
}

#[test]
fn env_var_matches_a_template_name_with_underscores_case_insensitively() {
    for variable in [
        "CORRIERE__TEMPLATES__ORDER_TEMPLATE__RECEIVE_TIMEOUT",
        "corriere__templates__order_template__receive_timeout",
        "Corriere__Templates__Order_Template__Receive_Timeout",
    ] {
        let configuration = read(&[(variable, "5s")]);
        let changed = ReceiveTimeout::After(Duration::from_secs(5));
        assert_eq!(
            receive_timeout(&configuration, "order_template"),
            changed,
            "{variable}"
        );
        assert_ne!(
            receive_timeout(&configuration, "order"),
            changed,
            "{variable}"
        );
    }
}

#[test]
fn numbers_and_booleans_are_parsed_from_strings() {
    let configuration = read(&[
        ("CORRIERE__TEMPLATES__ORDER_TEMPLATE__RECEIVE_TIMEOUT", "-1"),
        ("CORRIERE__BROKER__MEMORY_LIMIT", "1048576"),
        ("CORRIERE__BROKER__DEAD_LETTER_NON_PERSISTENT", "true"),
        ("CORRIERE__BROKER__REDELIVERY__MAXIMUM_REDELIVERIES", "3"),
    ]);
    assert_eq!(
        receive_timeout(&configuration, "order_template"),
        ReceiveTimeout::NoWait
    );
    let broker = configuration.broker().unwrap();
    assert_eq!(broker.memory_limit, 1 << 20);
    assert_eq!(broker.dead_letter_non_persistent, Some(true));
    assert_eq!(broker.redelivery.maximum_redeliveries, Some(3));
}

#[test]
fn env_var_can_configure_a_listener_that_is_absent_from_the_config_file() {
    let configuration = read(&[("CORRIERE__LISTENERS__ON_ORDER__CONCURRENCY", "4-16")]);
    let listener = configuration.listeners.get("on_order").unwrap();
    assert_eq!(listener.settings.concurrency, Concurrency::new(4, 16));
}

#[test]
fn env_vars_can_add_config_keys_but_cannot_override_values_set_in_code() {
    let mut document = document(&[
        ("CORRIERE__TEMPLATES__FROM_CODE__PRIORITY", "7"),
        ("CORRIERE__TEMPLATES__FROM_CODE__TIME_TO_LIVE", "1s"),
        ("CORRIERE__TEMPLATES__MAIL_OUT__PRIORITY", "6"),
        ("CORRIERE__BEANS__NEW__PASSWORD", "x"),
    ]);
    document.set("templates.from_code.time_to_live", "2s");
    document.set("templates.\"mail.out\".receive_timeout", 5);
    document.set("beans.new.type", "mailer");
    let configuration = document.read(&[]).unwrap_or_else(|error| panic!("{error}"));
    let template = configuration.templates.get("from_code").unwrap();
    assert_eq!(template.priority, Some(Priority::new(7).unwrap()));
    assert_eq!(template.time_to_live, Some(Duration::from_secs(2)));
    let quoted = configuration.templates.get("mail.out").unwrap();
    assert_eq!(quoted.priority, Some(Priority::new(6).unwrap()));
    assert_eq!(
        quoted.receive_timeout,
        ReceiveTimeout::After(Duration::from_millis(5))
    );
    assert!(format!("{:?}", configuration.beans.get("new").unwrap().settings).contains("password"));
}

#[test]
fn required_listeners_can_be_given_as_a_comma_separated_list() {
    let configuration = read(&[(
        "CORRIERE__APPLICATION__REQUIRED_LISTENERS",
        "on_order, on_email",
    )]);
    assert_eq!(
        configuration.application.required_listeners.unwrap().value,
        ["on_order", "on_email"]
    );
}

#[test]
fn bean_setting_from_an_env_var_keeps_its_leading_zeros() {
    let configuration = read(&[
        ("CORRIERE__BEANS__MAILER__PASSWORD", "007"),
        ("CORRIERE__BEANS__MAILER__PORT", "25"),
    ]);
    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Mailer {
        #[serde(rename = "passWord")]
        password: String,
        port: u16,
    }
    let settings = BeanSettings::from(&configuration.beans.get("mailer").unwrap().settings);
    assert_eq!(
        settings.read::<Mailer>().unwrap(),
        Mailer {
            password: "007".to_owned(),
            port: 25
        }
    );
}

#[test]
fn bean_list_setting_accepts_an_array_or_a_comma_separated_string() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Settings {
        tokens: Vec<String>,
        ports: Vec<u16>,
    }
    for (tokens, ports) in [("[\"a\", \"b\"]", "[\"1\", \"2\"]"), ("a, b", "1,2")] {
        let text = "[beans.b]\ntype = \"x\"\nports = \"${env:PORTS}\"";
        let document = Document::from_text("config.toml", text).unwrap();
        let document =
            document.with_environment([("CORRIERE__BEANS__B__TOKENS", tokens), ("PORTS", ports)]);
        let settings =
            BeanSettings::from(&document.read(&[]).unwrap().beans.get("b").unwrap().settings);
        let expected = Settings {
            tokens: vec!["a".to_owned(), "b".to_owned()],
            ports: vec![1, 2],
        };
        assert_eq!(settings.read::<Settings>().unwrap(), expected);
    }
}

#[test]
fn empty_variable_is_treated_as_an_empty_string_rather_than_as_unset() {
    let error = document(&[("CORRIERE__TEMPLATES__ORDER_TEMPLATE__RECEIVE_TIMEOUT", "")])
        .read(&[])
        .unwrap_err();
    assert!(
        error.to_string().starts_with(
            "`templates.order_template.receive_timeout` (environment variable \
             CORRIERE__TEMPLATES__ORDER_TEMPLATE__RECEIVE_TIMEOUT) is \"\"; expected a duration"
        ),
        "{error}"
    );
}

#[test]
fn error_for_an_unknown_env_var_suggests_a_similar_name() {
    let message = |variable: &str, reason: &str| {
        format!("environment variable `{variable}` matches no configuration key: {reason}")
    };
    let cases = [
        (
            "CORRIERE__TEMPLTES__ORDER_TEMPLATE__PRIORITY",
            "no table named `templtes` (did you mean `CORRIERE__TEMPLATES__ORDER_TEMPLATE__PRIORITY`?)",
        ),
        (
            "CORRIERE__TEMPLATES__ORDER_TEMPLAT__PRIORITY",
            "no `order_templat` in `templates` (did you mean \
             `CORRIERE__TEMPLATES__ORDER_TEMPLATE__PRIORITY`?)",
        ),
        (
            "CORRIERE__TEMPLATES__ORDER_TEMPLATE__PRIORTY",
            "no key in `templates.order_template` named `priorty` (did you mean \
             `CORRIERE__TEMPLATES__ORDER_TEMPLATE__PRIORITY`?)",
        ),
        (
            "CORRIERE__TEMPLATES__ORDER_TEMPLATE",
            "`templates` must be followed by a name and a key",
        ),
        (
            "CORRIERE__BROKER",
            "`broker` is a table and must be followed by a key",
        ),
        (
            "CORRIERE__BROKER__NAME__FIRST",
            "`broker.name` is not a table",
        ),
        (
            "CORRIERE__BROKER_NAME",
            "no table named `broker_name` (did you mean `CORRIERE__BROKER`?)",
        ),
        ("CORRIERE__", "no table named ``"),
    ];
    for (variable, reason) in cases {
        assert_rejected(variable, &message(variable, reason));
    }
}

/// Kubernetes sets variables such as `CORRIERE_PORT_61616_TCP` for a service named `corriere`.
/// These variables must not cause an error.
#[test]
fn environment_variable_is_ignored_unless_two_underscores_follow_the_prefix() {
    let configuration = read(&[
        ("CORRIERE_BROKER_NAME", "other"),
        ("CORRIERE_PORT_61616_TCP", "tcp://10.0.0.1:61616"),
    ]);
    assert_eq!(configuration.broker().unwrap().name, "local");
}

#[test]
fn env_var_meant_for_the_cli_causes_no_warning() {
    let (log, _guard) = LogCapture::capture();
    let _configuration = read(&[("CORRIERE_ADMIN", "http://127.0.0.1:8161")]);
    assert_eq!(log.lines_with("CORRIERE_ADMIN"), 0);
}

#[test]
fn destination_policy_can_be_configured_through_an_environment_variable() {
    let file = "[broker.policies.fast_orders]\nqueue = \"orders.>\"\n";
    let document = |variable: &str| {
        let document = Document::from_text("config.toml", file).unwrap();
        document.with_environment([(variable, "7")])
    };
    let read = document("CORRIERE__BROKER__POLICIES__FAST_ORDERS__PREFETCH")
        .read(&[])
        .unwrap();
    assert_eq!(
        read.broker()
            .unwrap()
            .policies
            .get("fast_orders")
            .unwrap()
            .prefetch,
        Some(7)
    );

    let inner =
        document("CORRIERE__BROKER__POLICIES__FAST_ORDERS__REDELIVERY__MAXIMUM_REDELIVERIES")
            .read(&[]);
    assert_eq!(
        inner
            .unwrap()
            .broker()
            .unwrap()
            .policies
            .get("fast_orders")
            .unwrap()
            .redelivery
            .maximum_redeliveries,
        Some(Some(7))
    );

    for (variable, expected) in [
        (
            "CORRIERE__BROKER__POLICIES__FAST_ORDRES__PREFETCH",
            "did you mean `CORRIERE__BROKER__POLICIES__FAST_ORDERS__PREFETCH`?",
        ),
        (
            "CORRIERE__BROKER__POLICIES",
            "`broker.policies` must be followed by a name and a key",
        ),
        (
            "CORRIERE__BROKER__POLICIES__FAST_ORDERS",
            "`broker.policies` must be followed by a name and a key",
        ),
    ] {
        let error = document(variable).read(&[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn environment_variables_can_define_a_destination_policy() {
    let variables = [
        ("CORRIERE__BROKER__POLICIES__FAST_ORDERS__QUEUE", "orders.>"),
        ("CORRIERE__BROKER__POLICIES__FAST_ORDERS__PREFETCH", "7"),
    ];
    let read = Document::new()
        .with_environment(variables)
        .read(&[])
        .unwrap();
    assert_eq!(
        read.broker()
            .unwrap()
            .policies
            .get("fast_orders")
            .unwrap()
            .prefetch,
        Some(7)
    );
}
