//! The `[connection_factories.NAME.exchanges]` and `[connection_factories.NAME.queues]` tables.

use config::{Value, ValueKind};
use serde_json::{Map, json};

use crate::field::scalar;
use crate::schema::KeyKind;
use crate::table::Table;
use crate::{Named, value};

/// A durable exchange or queue on RabbitMQ.
#[derive(Clone, Debug, Table)]
pub(crate) struct Declaration {
    /// The type of the exchange or queue, as RabbitMQ names it. Defaults to `"topic"` for an
    /// exchange, and to `"quorum"` for a queue.
    #[key(name = "type", non_empty)]
    kind: Option<String>,
    /// The bindings through which this exchange or queue receives messages. Write each binding as
    /// `"EXCHANGE/KEY"`. The routing key can contain RabbitMQ's wildcards `*` and `#`. To bind to a
    /// headers exchange, write `"EXCHANGE?x-match=all&NAME=VALUE"`.
    #[key(equivalent = "`BindingBuilder`")]
    bindings: Option<Vec<String>>,
    /// RabbitMQ's optional arguments, such as `x-dead-letter-exchange` or `alternate-exchange`.
    #[key(equivalent = "`withArguments`")]
    arguments: Option<Arguments>,
}

#[derive(Clone, Debug, Default)]
struct Arguments(Map<String, serde_json::Value>);

scalar!(Arguments, KeyKind::Map, arguments);

fn arguments(found: &Value) -> Option<Arguments> {
    let ValueKind::Table(table) = &found.kind else {
        return None;
    };

    let mut arguments = Map::new();
    for (name, value) in table {
        let value = match &value.kind {
            ValueKind::String(text) => json!(text),
            ValueKind::Boolean(flag) => json!(flag),
            _ => json!(value::integer(value)?),
        };
        arguments.insert(name.clone(), value);
    }

    Some(Arguments(arguments))
}

/// Encodes the declarations as JSON for a URL option of the RabbitMQ provider. Returns `None` if
/// nothing is declared.
pub(super) fn to_json(declarations: &Named<Declaration>) -> Option<String> {
    if declarations.is_empty() {
        return None;
    }

    let list = declarations.iter().map(|(name, declaration)| {
        let Declaration {
            kind,
            bindings,
            arguments,
        } = declaration.clone();
        let bindings = bindings.unwrap_or_default();
        let arguments = arguments.unwrap_or_default().0;
        json!({ "name": name, "type": kind, "bindings": bindings, "arguments": arguments })
    });
    Some(list.collect::<serde_json::Value>().to_string())
}
