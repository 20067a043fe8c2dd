//! Tests for the validation report, which lists each effective value with its origin and masks
//! secrets.

use corriere::Application;
use corriere::config::Document;
use corriere::prelude::*;
use corriere_tests::application_helpers::application_from;

#[jms_listener(
    queue = "orders",
    ack = "transacted",
    concurrency = "2-8",
    send_to = "emails"
)]
async fn on_checked_order(order: String) -> String {
    order
}

#[derive(Debug)]
struct CheckedMailer;

#[corriere::bean(type = "checked_mailer")]
impl CheckedMailer {
    fn new(_settings: std::collections::HashMap<String, serde_json::Value>) -> Self {
        Self
    }
}

#[jms_listener(queue = "nothing")]
async fn on_inactive(_text: String) {}

const FILE: &str = r#"
[broker]
name = "checked"
memory_limit = "${env:LIMIT}"
preset = "activemq"
store.ack_sync = true

[connection_factories.main]
url = "vm://checked?jms.clientID=shop&jms.password=geheim"
user = "${file:user}"

[destinations]
orders = { queue = "shop.orders" }
emails = { queue = "shop.emails" }

[templates."order.template"]
default_destination = "orders"

[listeners.on_inactive]
enabled = false

[listeners.on_checked_order]
prefetch = 5

[beans.mailer]
type = "checked_mailer"
url = "smtp://user:geheim@host"
retries = { count = 3, "per.day" = 5 }
tags = ["a", "b"]
password = "geheim"

[application]
required_listeners = ["on_checked_order"]
"#;

const PROFILE: &str =
    "[broker]\nsend_timeout = \"5s\"\n[templates.\"order.template\"]\npriority = 7\n";

#[test]
fn config_check_reports_each_effective_value_and_its_origin() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    write("config.toml", FILE.trim());
    write("config.prod.toml", PROFILE);
    write("user", "geheim\n");
    let environment = [
        ("CORRIERE_PROFILE", "prod"),
        ("LIMIT", "32MiB"),
        (
            "CORRIERE__LISTENER_CONTAINERS__DEFAULT__SHUTDOWN_TIMEOUT",
            "5s",
        ),
        ("CORRIERE__BEANS__MAILER__URL", "smtp://user:geheim@host"),
    ];
    let document =
        Document::from_file_in(directory.path().join("config.toml"), environment).unwrap();
    let mut document = document;
    document.set("listener_containers.default.prefetch", 3);
    let check = Application::from_document(document)
        .listeners([on_checked_order::DEF, on_inactive::DEF])
        .check();
    let check = check.unwrap_or_else(|error| panic!("{error}")).to_string();
    let rendered = check.replace(&format!("{}/", directory.path().display()), "");
    assert!(!rendered.contains("geheim"), "{rendered}");
    insta::with_settings!({ snapshot_path => "snapshots", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!("check", rendered);
    });
}

/// Finds the line for `key` under `[table]` in the validation report `check`. Returns the line with
/// its whitespace collapsed.
fn line(check: &str, table: &str, key: &str) -> String {
    let mut lines = check
        .lines()
        .skip_while(|line| *line != format!("[{table}]"));
    let line = lines
        .find(|line| line.starts_with(key))
        .unwrap_or_else(|| panic!("{table} {key}: {check}"));
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn config_report_shows_the_source_of_each_prefetch_value() {
    let text = "[broker]\nname = \"shown\"\npreset = \"activemq\"\n\
                [connection_factories.own]\nurl = \"vm://shown?jms.prefetchPolicy.queuePrefetch=5\"\n\
                [connection_factories.all]\nurl = \"vm://shown?jms.prefetchPolicy.all=7\"\n\
                [connection_factories.said]\nurl = \"vm://shown\"\nprefetch.queue = 9\n\
                [connection_factories.elsewhere]\nurl = \"tcp://127.0.0.1:1?jms.password=geheim\"\n";
    let document = Document::from_text("config.toml", text).unwrap();
    let check = Application::from_document(document)
        .listeners([])
        .check()
        .unwrap()
        .to_string();
    let preset_origin = "# default of preset `activemq`";
    for (factory, key, expected) in [
        (
            "own",
            "queue",
            "5 # `url` option `jms.prefetchPolicy.queuePrefetch`".to_owned(),
        ),
        ("own", "topic", format!("32766 {preset_origin}")),
        ("own", "bounded_extension", format!("false {preset_origin}")),
        (
            "all",
            "queue",
            "7 # `url` option `jms.prefetchPolicy.all`".to_owned(),
        ),
        (
            "all",
            "topic",
            "7 # `url` option `jms.prefetchPolicy.all`".to_owned(),
        ),
        ("all", "bounded_extension", format!("false {preset_origin}")),
        ("said", "queue", "9 # config.toml:10:18".to_owned()),
        ("elsewhere", "queue", "100 # default".to_owned()),
        ("elsewhere", "topic", "1000 # default".to_owned()),
        (
            "elsewhere",
            "bounded_extension",
            "true # default".to_owned(),
        ),
    ] {
        let rendered = line(
            &check,
            &format!("connection_factories.{factory}"),
            &format!("prefetch.{key}"),
        );
        assert_eq!(
            rendered,
            format!("prefetch.{key} = {expected}"),
            "{factory}"
        );
    }
}

#[test]
fn config_report_lists_factories_and_beans_but_does_not_reveal_secrets() {
    let text = "[broker]\nname = \"implied\"\n[templates.t]\nmessage_converter = \"c\"\n[message_converters.c]\ntype = \"text\"\n";
    let check = |text: &str, environment: &[(&str, &str)]| {
        let document = Document::from_text("config.toml", text).unwrap();
        let document = document.with_environment(environment.iter().copied());
        let check = Application::from_document(document)
            .named_bean("greeting", 1_u8)
            .listeners([])
            .check();
        check.unwrap_or_else(|error| panic!("{error}"))
    };
    let implied = check(text, &[]);
    let factories: Vec<_> = implied
        .connection_factories
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(factories, ["`default`: vm://implied"]);
    let names: Vec<_> = implied.beans.iter().map(|bean| &*bean.name).collect();
    assert_eq!(
        names,
        ["greeting", "default", "c", "t"],
        "template should follow its converter"
    );
    assert!(
        implied.to_string().contains("# `greeting`: u8\n"),
        "{implied}"
    );

    let text = "[connection_factories.main]\nurl = \"${env:BROKER_PASSWORD_URL}\"\n";
    let hidden = check(
        text,
        &[(
            "BROKER_PASSWORD_URL",
            "tcp://127.0.0.1:1?jms.userName=geheim",
        )],
    );
    assert!(!hidden.to_string().contains("127.0.0.1"), "{hidden}");
    assert_eq!(hidden.connection_factories[0].url, "***");
}

/// The environment variable that the exit code test sets when it re-runs itself as a child process.
/// The child validates two applications: the first is valid and the second is not.
const TWO_APPLICATIONS: &str = "TEST_TWO_APPLICATIONS";

#[test]
fn exit_code_is_nonzero_if_the_second_of_two_applications_fails_validation() {
    if std::env::var_os(TWO_APPLICATIONS).is_some() {
        let code = corriere::__private::run_main(async {
            let start = |text: &str| {
                let document = Document::from_text("config.toml", text).unwrap();
                let document = document.with_environment([("CORRIERE_CHECK", "1")]);
                Application::from_document(document).listeners([]).start()
            };
            let first = start("[broker]\nname = \"right\"").await.map(drop);
            start("[broker]\nname = 5").await.map(drop).unwrap_err();
            first
        });
        let succeeded = format!("{code:?}") == format!("{:?}", std::process::ExitCode::SUCCESS);
        std::process::exit(if succeeded { 0 } else { 7 });
    }

    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args([
        "--exact",
        "--nocapture",
        "check::exit_code_is_nonzero_if_the_second_of_two_applications_fails_validation",
    ]);
    let output = child.env(TWO_APPLICATIONS, "1").output().unwrap();
    let stderr = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(7), "{stderr}");
    assert_eq!(
        stderr
            .matches("Error: `broker.name` (config.toml:2:8) is `5`")
            .count(),
        1,
        "{stderr}"
    );
}

#[test]
fn config_check_reports_the_location_of_an_invalid_value() {
    let document = Document::from_text("config.toml", "[broker]\nname = 5").unwrap();
    let error = Application::from_document(document)
        .listeners([])
        .check()
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("`broker.name` (config.toml:2:8) is `5`"),
        "{error}"
    );
}

#[tokio::test]
async fn in_check_mode_the_application_validates_its_configuration_but_does_not_start() {
    let document = Document::from_text("config.toml", "[broker]\nname = \"only-checked\"").unwrap();
    for (value, is_check) in [("1", true), ("true", true), ("0", false), ("", false)] {
        let document = document
            .clone()
            .with_environment([("CORRIERE_CHECK", value)]);
        let started = application_from(document).listeners([]).start().await;
        match started {
            Err(Error::CheckOnly) => assert!(is_check, "{value}"),
            Ok(app) => {
                assert!(!is_check, "{value}");
                app.stop().await;
            }
            Err(error) => panic!("{value}: {error}"),
        }
    }
}

#[tokio::test]
async fn check_mode_succeeds_only_if_the_configuration_is_valid() {
    let document = Document::new().with_environment([("CORRIERE_CHECK", "1")]);
    let builder = || Application::from_document(document.clone()).listeners([]);
    builder().run().await.unwrap();
    builder().set("broker.unknown", 1).run().await.unwrap_err();
}
