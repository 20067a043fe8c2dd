//! Tests for beans that are defined in the configuration.

use std::collections::HashMap;
use std::sync::Mutex;

use corriere::Bean;
use corriere::prelude::*;

use crate::{application, startup_errors};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MailerConfig {
    url: String,
    #[serde(default)]
    retries: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid mail server URL `{0}`")]
struct MailerError(String);

#[derive(Debug)]
struct Mailer {
    url: String,
    retries: u32,
}

#[corriere::bean(type = "mailer")]
impl Mailer {
    fn new(config: MailerConfig) -> Result<Self, MailerError> {
        match config.url.starts_with("smtp://") {
            true => Ok(Self {
                url: config.url,
                retries: config.retries,
            }),
            false => Err(MailerError(config.url)),
        }
    }
}

#[derive(Debug)]
struct Counter;

#[corriere::bean(type = "counter")]
impl Counter {
    fn new() -> Self {
        Self
    }
}

static CREATED: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct CreationRecorder;

#[corriere::bean(type = "noted")]
impl CreationRecorder {
    fn new(mut settings: HashMap<String, String>) -> Self {
        CREATED.lock().unwrap().extend(settings.remove("name"));
        Self
    }
}

#[tokio::test]
async fn bean_is_created_with_the_settings_from_its_configuration_table() {
    let app = application(
        "[beans.mailer]\ntype = \"mailer\"\nurl = \"smtp://${env:SMTP:-localhost}\"\nretries = 3",
    )
    .listeners([])
    .start()
    .await
    .unwrap();
    let mailer: Bean<Mailer> = app.bean("mailer").unwrap();
    assert_eq!(
        (mailer.url.as_str(), mailer.retries),
        ("smtp://localhost", 3)
    );
    assert_eq!(app.beans().get::<Mailer>().unwrap().retries, 3);
}

#[tokio::test]
async fn independent_beans_are_created_in_the_order_of_the_config_file() {
    let text: String = ["zebra", "apple", "mango"]
        .map(|name| format!("[beans.{name}]\ntype = \"noted\"\nname = \"{name}\"\n"))
        .concat();
    application(&text).listeners([]).start().await.unwrap();
    assert_eq!(*CREATED.lock().unwrap(), ["zebra", "apple", "mango"]);
}

#[tokio::test]
async fn startup_fails_if_a_bean_definition_is_invalid() {
    let cases = [
        (
            "[beans.m]\ntype = \"mailr\"",
            "`beans.m.type` (config.toml:2:8): unknown bean type `mailr` (did you mean `mailer`?); \
             available: `archive`, `cautious`, `client_id_holder`, `counter`, `dictionary`, `first_half`, `fragile`, \
             `mailer`, `noted`, `second_half`, `shouting`, `slams`, `station`, `stubborn`, \
             `tracked`, `twin`, `upper`",
        ),
        (
            "[beans.m]\ntype = \"mailer\"\nurl = \"http://x\"",
            "`beans.m` (config.toml:1:1): cannot create bean: invalid mail server URL `http://x`",
        ),
        (
            "[beans.m]\ntype = \"mailer\"\nurl = \"smtp://x\"\nretires = 3",
            "`beans.m.retires` (config.toml:4:1): cannot create bean: unknown key `retires` (did you \
             mean `retries`?); expected `url` or `retries`",
        ),
        (
            "[beans.m]\ntype = \"mailer\"\nurl = \"smtp://x\"\nretries = \"many\"",
            "`beans.m.retries` (config.toml:4:11): cannot create bean: `retries` is a string; \
             expected a non-negative integer (u32)",
        ),
        (
            "[beans.m]\ntype = \"mailer\"",
            "`beans.m` (config.toml:1:1): cannot create bean: missing key `url`",
        ),
        (
            "[beans.c]\ntype = \"counter\"\nstart = 5",
            "`beans.c.start` (config.toml:3:1): cannot create bean: unknown key `start`: this type \
             takes no settings",
        ),
    ];
    for (text, expected) in cases {
        let errors = startup_errors(application(text).listeners([])).await;
        assert_eq!(errors.len(), 1, "{errors:?}");
        assert_eq!(errors[0], expected);
    }
}

mod one {
    #[derive(Debug)]
    pub(super) struct Twin;

    #[corriere::bean(type = "twin")]
    impl Twin {
        fn new() -> Self {
            Self
        }
    }
}

mod other {
    #[derive(Debug)]
    pub(super) struct Twin;

    #[corriere::bean(type = "twin")]
    impl Twin {
        fn new() -> Self {
            Self
        }
    }
}

/// Two bean types are registered under the same name. Startup must fail, because otherwise the
/// linker's ordering would silently decide which type is instantiated.
#[tokio::test]
async fn startup_fails_if_the_configured_bean_type_name_is_ambiguous() {
    let errors = startup_errors(application("[beans.t]\ntype = \"twin\"").listeners([])).await;
    assert_eq!(
        errors,
        [
            "`beans.t.type` (config.toml:2:8): bean type `twin` is registered by \
             `application::beans::one::Twin` and `application::beans::other::Twin`; give each a unique \
             name"
        ]
    );
}

#[jms_listener(queue = "orders")]
async fn on_counted(_order: String, _counter: Bean<Counter>) {}

const FACTORY: &str = "[connection_factories.main]\nurl = \"tcp://127.0.0.1:1\"\n";

#[tokio::test]
async fn startup_fails_if_a_listener_needs_a_bean_that_is_not_defined() {
    let text = format!("{FACTORY}[beans.mailer]\ntype = \"mailer\"\nurl = \"smtp://x\"");
    let errors = startup_errors(application(&text).listeners([on_counted::DEF])).await;
    assert_eq!(
        errors,
        [
            "listener `on_counted` needs a bean of type `application::beans::Counter` for argument \
             `counter`, but none is defined; add `[beans.NAME]` with `type = \"counter\"`"
        ]
    );
}

#[tokio::test]
async fn startup_fails_if_a_listener_argument_matches_several_beans() {
    let text = format!("{FACTORY}[beans.one]\ntype = \"counter\"\n[beans.two]\ntype = \"counter\"");
    let errors = startup_errors(application(&text).listeners([on_counted::DEF])).await;
    assert_eq!(
        errors,
        [
            "listener `on_counted`: argument `counter` matches 2 beans of type \
             `application::beans::Counter`: `one`, `two`; name the argument after one of them, or add \
             `#[bean(\"one\")]`"
        ]
    );
}

#[derive(Debug, Deserialize)]
struct FragileConfig {
    breaks: String,
}

/// A bean that panics either in its constructor or when dropped, depending on its configuration.
#[derive(Debug)]
struct Fragile(String);

#[corriere::bean(type = "fragile")]
impl Fragile {
    fn new(config: FragileConfig) -> Self {
        assert!(config.breaks != "at once", "made of glass");
        Self(config.breaks)
    }
}

impl Drop for Fragile {
    fn drop(&mut self) {
        assert!(self.0 != "at the end", "dropped");
    }
}

#[jms_listener(queue = "glass")]
async fn uses_fragile_bean(_text: String, _fragile: Bean<Fragile>) {}

#[tokio::test]
async fn startup_fails_with_a_single_error_if_a_bean_constructor_panics() {
    let text =
        "[broker]\nname = \"beans-fragile\"\n[beans.f]\ntype = \"fragile\"\nbreaks = \"at once\"";
    let errors = startup_errors(application(text).listeners([uses_fragile_bean::DEF])).await;
    assert_eq!(
        errors,
        [
            "`beans.f` (config.toml:3:1): cannot create bean: the constructor panicked: made of glass"
        ]
    );
}

#[tokio::test]
async fn panic_in_bean_drop_does_not_prevent_shutdown() {
    let text =
        "[beans.f]\ntype = \"fragile\"\nbreaks = \"at the end\"\n[beans.c]\ntype = \"counter\"";
    let app = application(text).listeners([]).start().await.unwrap();
    assert!(app.stop().await.abandoned.is_empty());
}

#[jms_listener(queue = "asked", send_to = "answers")]
async fn returns_no_reply(_text: String) -> Result<(), ListenerError> {
    Ok(())
}

#[tokio::test]
async fn startup_fails_if_a_listener_has_a_reply_destination_but_returns_no_reply() {
    let errors = startup_errors(
        application("[broker]\nname = \"beans-nothing\"").listeners([returns_no_reply::DEF]),
    )
    .await;
    let start = format!("`listeners.returns_no_reply.send_to` ({}:", file!());
    let end =
        ") is \"answers\"; expected no `send_to`, because the handler does not return a reply";
    assert!(
        errors.len() == 1 && errors[0].starts_with(&start) && errors[0].ends_with(end),
        "{errors:?}"
    );
}

#[tokio::test]
async fn anyhow_shows_the_cause_of_a_failed_startup_once() {
    for (text, cause) in [
        (
            "beans.m = { type = 'mailer', url = 'http://x' }",
            "invalid mail server URL",
        ),
        (
            "connection_factories.other.url = 'vm://other?zzz=1'",
            "unknown option",
        ),
    ] {
        let error = application(text).listeners([]).start().await.unwrap_err();
        let report = format!("{:#}", anyhow::Error::from(error));
        assert_eq!(report.matches(cause).count(), 1, "{report}");
    }
}

#[test]
fn error_for_a_habit_from_spring_names_the_right_form() {
    for (text, advice) in [
        ("beans.b.type = 'JmsTemplate'", "`[templates.b]`"),
        ("beans.b.type = 'jms_template'", "`[templates.b]`"),
        (
            "beans.b.type = 'org.apache.activemq.ActiveMQQueue'",
            "`[destinations.b]`",
        ),
        (
            "beans.b.type = 'CachingConnectionFactory'",
            "`[connection_factories.b]`",
        ),
        (
            "beans.b.type = 'DefaultJmsListenerContainerFactory'",
            "`[listener_containers.b]`",
        ),
        (
            "connection_factories.f.url = 'vm://localhost?broker.persistent=false'",
            "under `[broker]`",
        ),
        (
            "connection_factories.f.url = 'vm://localhost?create=false'",
            "`[broker]` starts",
        ),
        (
            "connection_factories.f.broker-url = 'vm://localhost'",
            "use `url`",
        ),
        (
            "spring.activemq.user = 'ann'",
            "`[connection_factories.NAME]`",
        ),
    ] {
        let error = application(text)
            .listeners([])
            .check()
            .unwrap_err()
            .to_string();
        assert!(error.contains(advice), "{text}: {error}");
    }
}
