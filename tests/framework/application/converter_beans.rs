//! Tests of user-defined message converters that are registered as beans.

use std::sync::Mutex;

use corriere::Bean;
use corriere::core::Body;
use corriere::prelude::*;
use corriere::templates::erased_serde::{self, Deserializer};
use corriere::templates::{ConversionError, MessageConverter, TextConverter, Visit};

use crate::{application, startup_errors};

#[derive(Debug, Deserialize)]
struct DictionaryConfig {
    mark: String,
}

#[derive(Debug)]
struct Dictionary(DictionaryConfig);

#[corriere::bean(type = "dictionary")]
impl Dictionary {
    fn new(words: DictionaryConfig) -> Self {
        Self(words)
    }
}

/// A converter that appends a suffix to outgoing message bodies and strips the suffix from incoming
/// ones.
#[derive(Debug)]
struct Shouting {
    dictionary: Bean<Dictionary>,
    times: usize,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShoutingConfig {
    times: usize,
}

#[corriere::bean(type = "shouting")]
impl Shouting {
    async fn new(config: ShoutingConfig, dictionary: Bean<Dictionary>) -> anyhow::Result<Self> {
        tokio::task::yield_now().await;
        Ok(Self {
            dictionary,
            times: config.times,
        })
    }

    fn mark(&self) -> String {
        self.dictionary.0.mark.repeat(self.times)
    }
}

impl MessageConverter for Shouting {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let plain = TextConverter.to_message(value)?;
        let Body::Text(Some(text)) = plain.body() else {
            return Ok(plain);
        };
        Ok(Message::from_text(format!("{text}{}", self.mark())))
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        let text = match message.body() {
            Body::Text(Some(text)) => text.strip_suffix(&*self.mark()),
            _ => None,
        };
        let text =
            text.ok_or_else(|| ConversionError::unexpected_body(message, "text with marks"))?;
        let json =
            serde_json::to_string(text).map_err(|error| ConversionError::read(message, error))?;
        let mut json = serde_json::Deserializer::from_str(&json);
        visit(&mut <dyn Deserializer<'_>>::erase(&mut json))
            .map_err(|error| ConversionError::read(message, error))
    }
}

/// A converter that takes no settings, so the configuration can refer to it directly by its bean
/// type name, `upper`.
#[derive(Debug)]
struct Upper;

#[corriere::bean(type = "upper")]
impl Upper {
    fn new() -> Self {
        Self
    }
}

impl MessageConverter for Upper {
    fn to_message(&self, value: &dyn erased_serde::Serialize) -> Result<Message, ConversionError> {
        let plain = TextConverter.to_message(value)?;
        let Body::Text(Some(text)) = plain.body() else {
            return Ok(plain);
        };
        Ok(Message::from_text(text.to_uppercase()))
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        TextConverter.read(message, visit)
    }
}

const CONVERTERS: &str = "[beans.dictionary]\ntype = \"dictionary\"\nmark = \"!\"\n[message_converters.loud]\ntype = \
                          \"shouting\"\ntimes = 3\n[beans.louder]\ntype = \"shouting\"\ntimes = 5\n";

#[derive(Debug, Default)]
struct ReceivedWords(Mutex<Vec<String>>);

#[jms_listener(queue = "words", send_to = "echo")]
async fn on_word(word: String, heard: Bean<ReceivedWords>) -> String {
    heard.0.lock().unwrap().push(word.clone());
    word
}

#[corriere::test]
async fn converter_bean_is_used_by_templates_and_listeners(app: TestApp) {
    let text = format!(
        "[templates.speaker]\nmessage_converter = \"loud\"\n{CONVERTERS}[listeners.on_word]\nmessage_converter = \"loud\"\n\
         [templates.capitals]\nmessage_converter = \"upper\"\n\
         [templates.shouter]\nmessage_converter = \"louder\"\n"
    );
    let app = app
        .config(&text)
        .bean(ReceivedWords::default())
        .listeners([on_word::DEF])
        .start()
        .await;
    let speaker: JmsTemplate = app.bean("speaker");
    speaker.convert_and_send_to("words", "hello").await.unwrap();
    app.settled(on_word::DEF).await.acked().times(1);
    assert_eq!(
        *app.bean_by_type::<Bean<ReceivedWords>>().0.lock().unwrap(),
        ["hello"]
    );
    assert_eq!(
        app.take_message("echo").await.body(),
        &Body::Text(Some("hello!!!".into()))
    );

    for (template, expected) in [("shouter", "hello!!!!!"), ("capitals", "HELLO")] {
        let template: JmsTemplate = app.bean(template);
        template.convert_and_send_to("seen", "hello").await.unwrap();
        assert_eq!(
            app.take_message("seen").await.body(),
            &Body::Text(Some(expected.into()))
        );
    }
    // The bean is available both as its concrete type and as a trait object.
    let (concrete, converter): (Bean<Shouting>, Bean<dyn MessageConverter>) =
        (app.bean("loud"), app.bean("loud"));
    assert_eq!(concrete.times, 3);
    assert_eq!(
        converter
            .decode::<String>(&Message::from_text("so!!!"))
            .unwrap(),
        "so"
    );
}

#[tokio::test]
async fn converter_registered_in_code_can_be_referenced_by_name() {
    let text =
        "[broker]\nname = \"given-converter\"\n[templates.given]\nmessage_converter = \"mine\"\n";
    let app = application(text)
        .message_converter("mine", Upper)
        .listeners([])
        .start()
        .await
        .unwrap();
    let template: JmsTemplate = app.bean("given").unwrap();
    template
        .convert_and_send_to("queue://seen", "hello")
        .await
        .unwrap();
    let seen = template
        .from("queue://seen")
        .receive()
        .await
        .unwrap()
        .unwrap();
    assert_eq!(seen.body(), &Body::Text(Some("HELLO".into())));
}

#[test]
fn error_for_a_missing_converter_dependency_shows_where_the_converter_is_used() {
    let table = "[message_converters.loud]\ntype = \"shouting\"\ntimes = 3\n";
    let broker = "[broker]\nname = \"marked\"\n";
    for key in [
        "[templates.t]\n",
        "[listener_containers.default]\n",
        "[listeners.on_word]\n",
    ] {
        let text = format!("{broker}{table}{key}message_converter = \"loud\"\n");
        let message = application(&text)
            .listeners([on_word::DEF])
            .check()
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("key `message_converter` (config.toml:7:21)"),
            "{message}"
        );
        assert!(
            message.contains("7 | message_converter = \"loud\""),
            "{message}"
        );
    }
}

#[tokio::test]
async fn startup_fails_if_a_converter_is_misconfigured() {
    const BROKER: &str = "[broker]\nname = \"converter-beans\"\n";
    let listener = "listener `on_word` needs `message_converters.loud` (config.toml:3:1) for key \
         `message_converter` (config.toml:7:21), which needs a bean of type \
         `application::converter_beans::Dictionary` for argument `dictionary`, but none is defined; add \
         `[beans.NAME]` with `type = \"dictionary\"`";
    let cases = [
        (
            "[message_converters.loud]\ntype = \"shouting\"\ntimes = 3\n[listeners.on_word]\nmessage_converter = \"loud\"\n",
            listener,
        ),
        (
            "[message_converters.c]\ntype = \"text\"\nloud = true\n",
            "`message_converters.c.loud` (config.toml:5:1): cannot create bean: unknown key `loud`; \
             expected `type_id_property` or `type_id_mappings` or `fallback_type_id` or `allowed_type_ids` or \
             `converters`",
        ),
        (
            "[beans.d]\ntype = \"dictionary\"\nmark = \"\"\n[message_converters.c]\ntype = \"shouting\"\ntimes = \"often\"\n",
            "`message_converters.c.times` (config.toml:8:9): cannot create bean: `times` is a \
             string; expected a non-negative integer (usize)",
        ),
        (
            "[beans.d]\ntype = \"dictionary\"\nmark = \"\"\n[templates.t]\nmessage_converter = \"d\"\n",
            "`templates.t.message_converter` (config.toml:7:21): unknown message converter `d`; \
             available: `bytes`, `composite`, `json`, `map`, `msgpack`, \
             `object`, `shouting`, `soap`, `soap12`, `text`, `upper`, `xml`",
        ),
        (
            "[message_converters.c]\ntype = \"dictionary\"\n",
            "`message_converters.c.type` (config.toml:4:8): unknown message converter type \
             `dictionary`; available: `bytes`, `composite`, `json`, `map`, `msgpack`, \
             `object`, `shouting`, `soap`, `soap12`, `text`, `upper`, `xml`",
        ),
    ];
    for (text, expected) in cases {
        let text = format!("{BROKER}{text}");
        let errors = startup_errors(
            application(&text)
                .bean(ReceivedWords::default())
                .listeners([on_word::DEF]),
        )
        .await;
        assert_eq!(errors, [expected]);
    }
}
