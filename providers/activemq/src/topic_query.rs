//! Carries [`Command::ListTopics`] to a Corriere broker, as the text of a `ControlCommand`.
//!
//! The broker answers with a `DataArrayResponse` of destinations. An earlier release ignores every
//! `ControlCommand`, and its plain `Response` means that it keeps no history of topics.

use corriere_core::Destination;
use corriere_core::provider::Command;

const PREFIX: &str = "corriere.listTopics\n";

/// Returns the text that asks for the topics of the subscription `name`.
#[must_use]
pub fn encode(name: &str, client_id: Option<&str>, topic: &Destination) -> String {
    let client_id = client_id.unwrap_or_default();
    format!("{PREFIX}{}\n{client_id}\n{name}", topic.name())
}

/// Returns the command that `text` asks for, or `None` if [`encode`] has not created `text`.
#[must_use]
pub fn decode(text: &str) -> Option<Command> {
    let (topic, rest) = text.strip_prefix(PREFIX)?.split_once('\n')?;
    let (client_id, name) = rest.split_once('\n')?;
    Some(Command::ListTopics {
        name: name.into(),
        client_id: (!client_id.is_empty()).then(|| client_id.into()),
        topic: Destination::topic(topic).ok()?,
    })
}
