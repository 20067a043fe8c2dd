//! The exchanges, queues and bindings that the configuration declares.

use std::collections::BTreeMap;

use lapin::types::{AMQPValue, FieldTable, ShortString, is_sendable_short_string};
use serde::Deserialize;

/// A durable exchange or queue. All of its names are valid short strings.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Declaration {
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    bindings: Vec<String>,
    arguments: BTreeMap<String, Argument>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum Argument {
    Flag(bool),
    Number(i64),
    Text(String),
}

pub(crate) struct Binding {
    pub(crate) exchange: ShortString,
    pub(crate) key: ShortString,
    pub(crate) arguments: FieldTable,
}

/// Parses the JSON that the configuration puts into the URL. The error says what was expected.
pub(crate) fn parse(json: &str) -> Result<Vec<Declaration>, &'static str> {
    let declarations: Vec<Declaration> =
        serde_json::from_str(json).map_err(|_| "tables in [connection_factories.NAME] instead")?;
    for Declaration {
        name,
        kind,
        bindings,
        arguments,
    } in &declarations
    {
        let mut names = [name]
            .into_iter()
            .chain(kind)
            .chain(bindings)
            .chain(arguments.keys());
        if !names.all(|name| !name.is_empty() && is_sendable_short_string(name)) {
            return Err("names and bindings of 1 to 255 bytes");
        }
    }
    Ok(declarations)
}

impl Declaration {
    pub(crate) fn arguments(&self) -> FieldTable {
        let mut table = FieldTable::default();
        for (name, argument) in &self.arguments {
            let value = match argument {
                Argument::Flag(flag) => AMQPValue::Boolean(*flag),
                Argument::Number(number) => AMQPValue::LongLongInt(*number),
                Argument::Text(text) => AMQPValue::LongString(text.as_str().into()),
            };
            table.insert(name.as_str().into(), value);
        }
        table
    }

    pub(crate) fn bindings(&self) -> Vec<Binding> {
        self.bindings
            .iter()
            .map(|text| Binding::parse(text))
            .collect()
    }
}

impl Binding {
    /// Parses `EXCHANGE[/KEY][?NAME=VALUE&…]`.
    fn parse(text: &str) -> Self {
        let (address, options) = corriere_provider_kit::split_options(text);
        let (exchange, key) = address.split_once('/').unwrap_or((address, ""));
        let mut arguments = FieldTable::default();
        for (name, value) in options {
            arguments.insert(name.into(), AMQPValue::LongString(value.into()));
        }
        Self {
            exchange: exchange.into(),
            key: key.into(),
            arguments,
        }
    }
}
