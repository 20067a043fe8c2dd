//! Tests that errors and `Debug` output do not reveal secrets that come from placeholders or bean
//! settings.

use corriere::__private::BeanSettings;
use corriere::Application;
use corriere::config::Document;
use corriere::prelude::*;
use corriere_config::internal::DocumentInternals;

use crate::first_lines;

const SECRET: &str = "hun${ter2?a=b";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Login {
    #[serde(default)]
    _port: u16,
    #[serde(default)]
    _mode: Option<Mode>,
    #[serde(default)]
    _short: Short,
    #[serde(default)]
    _flag: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Mode {
    Plain,
}

/// A setting that always fails to deserialize. The error message includes the input value, so it
/// would leak a secret unless redacted.
#[derive(Debug, Default, Deserialize)]
#[serde(try_from = "String")]
struct Short;

impl TryFrom<String> for Short {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Err(format!("`{text}` is too long"))
    }
}

/// A bean whose settings always fail to parse in these tests.
#[derive(Debug)]
struct Server;

#[corriere::bean(type = "secrets_server")]
impl Server {
    fn new(_login: Login) -> Self {
        Self
    }
}

#[jms_listener(queue = "orders")]
async fn on_secret_order(text: String) -> String {
    text
}

fn document(text: &str, environment: &[(&str, &str)]) -> Document {
    let document = Document::from_text("config.toml", text).unwrap();
    document.with_environment(environment.iter().copied())
}

/// Starts an invalid application and returns the first line of each error. Asserts that no error
/// reveals the test password.
async fn startup_errors(text: &str, environment: &[(&str, &str)]) -> Vec<String> {
    let application =
        Application::from_document(document(text, environment)).listeners([on_secret_order::DEF]);
    let error = application.start().await.unwrap_err();
    let Error::Config(config) = &error else {
        panic!("{error}")
    };
    let rendered = format!("{error} {error:?} {config:?}");
    assert!(
        !rendered.contains("hun") && !rendered.contains("ter2"),
        "{rendered}"
    );
    first_lines(config)
}

const FACTORY: &str = "[connection_factories.main]\nurl = \"tcp://127.0.0.1:1\"\n";

#[tokio::test]
async fn error_shows_the_name_of_a_secret_variable_but_not_its_value() {
    let cases = [
        (
            "[broker]\nsend_timeout = ",
            "`broker.send_timeout`",
            "a duration such as",
        ),
        ("[broker]\nname = ", "`broker.name`", "a name of letters"),
        (
            "[broker.redelivery]\nbackoff_multiplier = ",
            "`broker.redelivery.backoff_multiplier`",
            "a number of at least 1",
        ),
        (
            "[connection_factories.other]\nurl = ",
            "`connection_factories.other.url`",
            "a broker URL",
        ),
        (
            "[destinations]\nmain.queue = ",
            "`destinations.main.queue`",
            "the physical name of a queue or a topic",
        ),
        (
            "[templates.t]\npriority = ",
            "`templates.t.priority`",
            "an integer from 0 to 9",
        ),
        (
            "[templates.t]\nmessage_converter = ",
            "`templates.t.message_converter`",
            "the name of a message converter; ",
        ),
        (
            "[templates.t]\nconnection_factory = ",
            "`templates.t.connection_factory`",
            "the name of a connection factory; ",
        ),
        (
            "[templates.t]\ndefault_destination = ",
            "`templates.t.default_destination`",
            "the name of a destination",
        ),
        (
            "[message_converters.m]\ntype = ",
            "`message_converters.m.type`",
            "the name of a message converter type; ",
        ),
        (
            "[listeners.on_secret_order]\ncontainer = ",
            "`listeners.on_secret_order.container`",
            "the name of a listener container; ",
        ),
        (
            "[listeners.on_secret_order]\nconcurrency = ",
            "`listeners.on_secret_order.concurrency`",
            "a worker range",
        ),
        (
            "[listeners.on_secret_order]\nsend_to = ",
            "`listeners.on_secret_order.send_to`",
            "the name of a destination",
        ),
        (
            "[beans.b]\ntype = ",
            "`beans.b.type`",
            "the name of a bean type; ",
        ),
        ("broker = ", "`broker`", "a table"),
    ];
    for (text, key, expected) in cases {
        let environment = [("PW", SECRET), ("USER", "me")];
        // Put the factory last, because `broker = …` must precede all table headers.
        let errors =
            startup_errors(&format!("{text}\"${{env:PW}}\"\n{FACTORY}"), &environment).await;
        let start = format!("{key} (config.toml:");
        let redaction = "is derived from environment variable `PW`; expected ";
        let found = errors
            .iter()
            .find(|error| error.starts_with(&start) && error.contains(redaction));
        assert!(
            found.is_some_and(|error| error.contains(&format!("{redaction}{expected}"))),
            "{text}: {errors:?}"
        );

        let embedded_errors = startup_errors(
            &format!("{text}\"a ${{env:USER}} ${{env:PW}}\"\n{FACTORY}"),
            &environment,
        )
        .await;
        assert!(
            embedded_errors.iter().any(|error| {
                error.starts_with(&start)
                    && error.contains(
                        "is derived from environment variable `PW` and environment variable `USER`; \
                             expected ",
                    )
            }),
            "{text}: {embedded_errors:?}"
        );
    }
}

#[tokio::test]
async fn value_derived_from_a_secret_is_redacted_in_errors() {
    let nested = "[broker]\nname = \"${beans.b.password}\"\n[beans.b]\ntype = \"secrets_server\"\npassword = \"\"";
    let nested = startup_errors(
        &format!("{FACTORY}{nested}"),
        &[("CORRIERE__BEANS__B__PASSWORD", SECRET)],
    )
    .await;
    assert!(
        nested.iter().any(|error| error
            .contains("is derived from environment variable `CORRIERE__BEANS__B__PASSWORD`")),
        "{nested:?}"
    );
}

#[tokio::test]
async fn error_for_an_invalid_url_option_does_not_reveal_the_password() {
    let text =
        "[connection_factories.main]\nurl = \"vm://x?jms.password=${env:PW}&jms.sendTimeout=5s\"";
    assert_eq!(
        startup_errors(text, &[("PW", "hunter2")]).await,
        [
            "`connection_factories.main.url` (config.toml:2:38) is derived from environment variable \
             `PW`; expected a broker URL such as \"vm://local\" (option `jms.sendTimeout` must be a \
             number of milliseconds)"
        ]
    );
    // Here part of the password is parsed as an option name.
    startup_errors(text, &[("PW", "a&hunter2=b")]).await;
}

#[tokio::test]
async fn errors_for_invalid_bean_settings_do_not_reveal_the_values() {
    let cases = [
        (
            "_port = \"many\"",
            "`_port` is a string; expected a non-negative integer (u16)",
        ),
        (
            "_port = \"${env:PW}\"",
            "`_port` is derived from environment variable `PW`; expected a non-negative integer (u16)",
        ),
        (
            "_port = 70000",
            "`_port` is an integer with an invalid value; expected a non-negative integer (u16)",
        ),
        (
            "_mode = \"odd\"",
            "`_mode` is an unknown variant; expected `plain`",
        ),
        (
            "_mode = \"${env:PW}\"",
            "`_mode` is derived from environment variable `PW`; expected `plain`",
        ),
        (
            "_flag = \"perhaps\"",
            "`_flag` is a string; expected true or false",
        ),
        (
            "_short = \"${env:PW}\"",
            "`_short` is derived from environment variable `PW`; expected a valid value (details \
             hidden because they may contain a secret)",
        ),
        (
            "other = \"${env:PW}\"",
            "unknown key `other`; expected `_port` or `_mode` or `_short` or `_flag`",
        ),
    ];
    for (line, expected) in cases {
        let text = format!("{FACTORY}[beans.b]\ntype = \"secrets_server\"\n{line}");
        let key = line.split(' ').next().unwrap();
        let column = if key == "other" { 1 } else { key.len() + 4 };
        let location = format!("`beans.b.{key}` (config.toml:5:{column})");
        assert_eq!(
            startup_errors(&text, &[("PW", SECRET)]).await,
            [format!("{location}: cannot create bean: {expected}")]
        );
    }
}

#[test]
fn debug_output_shows_configuration_keys_but_not_their_values() {
    let text = "[connection_factories.main]\nurl = \"vm://x?jms.password=hunter2\"\n[beans.b]\ntype = \"secrets_server\"\n\
                password = \"${env:PW}\"\n[templates.t]\nmessage_converter = \"hunter2\"";
    let mut document = document(
        text,
        &[("PW", "hunter2"), ("CORRIERE__BEANS__B__OTHER", "hunter2")],
    );
    document.set("beans.b.third", "hunter2");
    let read = document.read(&[]).unwrap();
    let builder = Application::from_document(document.clone()).set("beans.b.fourth", "hunter2");
    let test = TestApp::new().config(text).set("beans.b.fifth", "hunter2");
    let rendered = format!(
        "{document:?} {read:?} {builder:?} {test:?} {:?}",
        read.beans.get("b").unwrap()
    );
    assert!(!rendered.contains("hunter2"), "{rendered}");

    for name in [
        "config.toml",
        "beans.b.password",
        "CORRIERE__BEANS__B__OTHER",
        "beans.b.third",
        "fourth",
        "fifth",
    ] {
        assert!(rendered.contains(name), "{name}: {rendered}");
    }

    assert!(
        BeanSettings::from(&read.beans.get("b").unwrap().settings)
            .ensure_empty()
            .is_err()
    );
}

#[tokio::test]
async fn strings_in_bean_settings_can_be_parsed_as_numbers_and_booleans() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct Settings {
        port: u16,
        rate: f32,
        secure: bool,
        large: u128,
        small: i8,
        name: String,
        list: Vec<u8>,
        inner: std::collections::BTreeMap<String, Option<u32>>,
    }
    let text = "[beans.b]\ntype = \"x\"\nport = \"${env:N}\"\nrate = \"1.5\"\nsecure = \"true\"\nlarge = \"${env:N}\"\n\
                small = -3\nname = '5'\nlist = [1, \"${env:N}\"]\ninner = { a = \"7\", b = 8 }";
    let read = document(text, &[("N", "25")]).read(&[]).unwrap();
    let settings: Settings = BeanSettings::from(&read.beans.get("b").unwrap().settings)
        .read()
        .unwrap();
    let inner = [("a".to_owned(), Some(7)), ("b".to_owned(), Some(8))].into();
    let expected = Settings {
        port: 25,
        rate: 1.5,
        secure: true,
        large: 25,
        small: -3,
        name: "5".to_owned(),
        list: vec![1, 25],
        inner,
    };
    assert_eq!(settings, expected);
}

#[test]
fn password_under_a_mistyped_key_is_masked() {
    for keys in [
        "[broker.users.ada]\nlogin = 'hunter2'",
        "[broker.users]\nada = 'hunter2'",
        "[broker]\nuser = { ada = { kennwort = 'hunter2' } }",
        "[connection_factories]\ndefault = { url = 5, auth = ['hunter2'] }",
    ] {
        let error = crate::read(keys).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    }
}
