//! Tests bean dependency resolution. Wiring errors must be reported before any bean constructor
//! runs.

use corriere::Bean;
use corriere::prelude::*;

use crate::{application, startup_errors};

/// Forms a dependency cycle with `SecondHalf`.
#[derive(Debug)]
struct FirstHalf;

#[derive(Debug)]
struct SecondHalf;

#[corriere::bean(type = "first_half")]
impl FirstHalf {
    fn new(_other: Bean<SecondHalf>) -> Self {
        panic!("constructor must not be called")
    }
}

#[corriere::bean(type = "second_half")]
impl SecondHalf {
    fn new(_first_half: Bean<FirstHalf>) -> Self {
        panic!("constructor must not be called")
    }
}

/// A bean that depends on two `Store` beans. The first is selected by the constructor argument's
/// name, and the second by a `#[bean("tape")]` attribute.
#[derive(Debug)]
struct Archive;

type Store = Bean<std::sync::Mutex<Vec<u8>>>;

#[corriere::bean(type = "archive")]
impl Archive {
    fn new(_store: Store, #[bean("tape")] _copy: Store) -> Self {
        Self
    }
}

#[jms_listener(queue = "archive")]
async fn on_archive(
    _text: String,
    _archive: Bean<Archive>,
    #[bean("keeper")] _second: Bean<Archive>,
) {
}

const BROKER: &str = "[broker]\nname = \"bean-names\"\n";

#[tokio::test]
async fn all_bean_dependency_errors_are_reported_at_once_with_source_locations() {
    let text = format!(
        "{BROKER}[templates.mail]\n[beans.one]\ntype = \"first_half\"\n[beans.two]\ntype = \"second_half\"\n\
         [beans.keeper]\ntype = \"archive\"\n[beans.other]\ntype = \"archive\"\n[beans.tape]\ntype = \"counter\"\n"
    );
    let errors = startup_errors(
        application(&text)
            .named_bean("mail", 1_u8)
            .listeners([on_archive::DEF]),
    )
    .await;
    assert_eq!(
        errors,
        [
            "2 beans are named `mail`: `mail` (registered in code) and `templates.mail` \
             (config.toml:3:1); rename one of them",
            "`beans.keeper` (config.toml:8:1): argument `copy` refers to bean `tape` of type \
             `application::beans::Counter`, expected \
             `std::sync::poison::mutex::Mutex<alloc::vec::Vec<u8>>`",
            "`beans.other` (config.toml:10:1): argument `copy` refers to bean `tape` of type \
             `application::beans::Counter`, expected \
             `std::sync::poison::mutex::Mutex<alloc::vec::Vec<u8>>`",
            "listener `on_archive`: argument `archive` matches 2 beans of type \
             `application::bean_names::Archive`: `keeper`, `other`; name the argument after one of \
             them, or add `#[bean(\"keeper\")]`",
            "listener `on_archive` needs `beans.keeper` (config.toml:8:1) for argument `second`, \
             which needs a bean of type `std::sync::poison::mutex::Mutex<alloc::vec::Vec<u8>>` for \
             argument `store`, but none is defined; register one with `.bean(value)`, or add \
             `#[corriere::bean(type = \"…\")]` to its constructor",
            "`beans.other` (config.toml:10:1) needs a bean of type \
             `std::sync::poison::mutex::Mutex<alloc::vec::Vec<u8>>` for argument `store`, but none \
             is defined; register one with `.bean(value)`, or add `#[corriere::bean(type = \"…\")]` \
             to its constructor",
            "dependency cycle: `beans.one` (config.toml:4:1) needs `beans.two` (config.toml:6:1) for \
             argument `other`, which needs `beans.one` (config.toml:4:1) for argument `first_half`",
        ]
    );
}

#[test]
fn error_about_a_missing_bean_names_a_boxed_or_shared_one() {
    type Text = dyn std::fmt::Display + Send + Sync;
    let check = |builder: corriere::ApplicationBuilder, listener: ListenerDef| {
        builder
            .listeners([listener.queue("in")])
            .check()
            .unwrap_err()
            .to_string()
    };
    let shared = Application::without_config().bean(std::sync::Arc::new(7_u32));
    let error = check(shared, ListenerDef::new("it", async |_: Bean<u32>| {}));
    assert!(
        error.contains("take `Bean<alloc::sync::Arc<u32>>`"),
        "{error}"
    );
    let boxed = Application::without_config().named_bean::<Box<Text>>("text", Box::new(7));
    let error = check(boxed, ListenerDef::new("it", async |_: Bean<Text>| {}));
    assert!(
        error.contains("take `Bean<alloc::boxed::Box<dyn "),
        "{error}"
    );
}

#[tokio::test]
async fn configuration_check_reports_the_same_bean_dependency_errors_as_startup() {
    let text = "[beans.one]\ntype = \"first_half\"\n[beans.two]\ntype = \"second_half\"\n";
    let checked = application(text).listeners([]).check().unwrap_err();
    assert_eq!(
        startup_errors(application(text).listeners([])).await,
        [checked.to_string().lines().next().unwrap()]
    );
}

#[tokio::test]
async fn startup_fails_if_two_beans_have_the_same_name() {
    let with_config = |text: &str| application(&format!("{BROKER}{text}")).listeners([]);
    let cases = [
        (
            with_config(
                "[connection_factories.mail]\nurl = \"vm://bean-names\"\n[templates.mail]\n",
            ),
            "2 beans are named `mail`: `connection_factories.mail.url` (config.toml:4:7) and \
             `templates.mail` (config.toml:5:1); rename one of them",
        ),
        (
            with_config(
                "[beans.mail]\ntype = \"counter\"\n[message_converters.mail]\ntype = \"text\"\n",
            ),
            "2 beans are named `mail`: `message_converters.mail` (config.toml:5:1) and `beans.mail` \
             (config.toml:3:1); rename one of them",
        ),
        (
            with_config("[templates.default]\n"),
            "2 beans are named `default`: `connection_factories.default` and `templates.default` \
             (config.toml:3:1); unless you define a connection factory, Corriere adds one named \
             `default` for the embedded broker or the queues in PostgreSQL, so rename the other bean",
        ),
        (
            with_config("")
                .named_bean("one", 1_u8)
                .named_bean("one", 2_u16),
            "2 beans are named `one`: `one` (registered in code) and `one` (registered in code); \
             rename one of them",
        ),
        (
            with_config("[beans.archive]\ntype = \"counter\"\n").bean(Archive),
            "2 beans are named `archive`: `archive` (registered in code, named after its type) and \
             `beans.archive` (config.toml:3:1); rename one of them (in code, use `.named_bean(\"…\", \
             value)`)",
        ),
    ];
    for (builder, expected) in cases {
        assert_eq!(startup_errors(builder).await, [expected]);
    }
}

#[tokio::test]
async fn bean_arguments_of_a_constructor_are_resolved_by_name() {
    let app = application("[beans.keeper]\ntype = \"archive\"\n")
        .named_bean("store", std::sync::Mutex::new(vec![1_u8]))
        .named_bean("tape", std::sync::Mutex::new(vec![2_u8]))
        .listeners([])
        .start()
        .await
        .unwrap();
    assert!(app.bean_by_type::<Bean<Archive>>().is_ok());
    let error = app.bean_by_type::<Store>().unwrap_err().to_string();
    assert_eq!(
        error,
        "2 beans have type `std::sync::poison::mutex::Mutex<alloc::vec::Vec<u8>>`: `store`, `tape`; \
         select one by name"
    );
    let error = app.bean_by_type::<u8>().unwrap_err().to_string();
    assert!(
        error.starts_with("no bean of type `u8`; available: `store: "),
        "{error}"
    );
}

#[derive(Debug, Default)]
struct Seen(std::sync::Mutex<Vec<(String, String)>>);

#[jms_listener(queue = "names")]
async fn on_name(
    _text: String,
    left: Bean<String>,
    #[bean("left")] right: Bean<String>,
    own: CustomExtractor,
    seen: Bean<Seen>,
) {
    assert_eq!(own.0, "own");
    seen.0
        .lock()
        .unwrap()
        .push((String::clone(&left), String::clone(&right)));
}

/// A custom listener argument type that reads a `String` bean. The bean is selected by the name of
/// the argument.
struct CustomExtractor(String);

impl FromDelivery for CustomExtractor {
    const BEANS: &'static [corriere::beans::BeanRequest] =
        &[corriere::beans::BeanRequest::of::<String>()];

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(Self(String::clone(&*invocation.bean::<String>()?)))
    }
}

#[corriere::test]
async fn bean_arguments_of_a_listener_are_resolved_by_name(app: TestApp) {
    let app = app
        .named_bean("left", "left".to_owned())
        .named_bean("right", "right".to_owned())
        .named_bean("own", "own".to_owned())
        .bean(Seen::default())
        .listeners([on_name::DEF])
        .start()
        .await;
    app.send("names", "x").await;
    app.settled(on_name::DEF).await.acked().times(1);
    let seen: Bean<Seen> = app.bean_by_type();
    assert_eq!(
        *seen.0.lock().unwrap(),
        [("left".to_owned(), "left".to_owned())]
    );
}
