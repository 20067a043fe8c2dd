//! The two forms of a request: a JSON object, and the path of a URL.

use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Request {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) mbean: String,
    /// The operation of an `exec`.
    pub(super) operation: String,
    pub(super) attribute: Option<Attribute>,
    /// The keys and indexes that lead to a part of the value.
    pub(super) path: Option<String>,
    /// The processing parameters.
    pub(super) config: Value,
    /// The server to ask in Jolokia's proxy mode.
    pub(super) target: Option<Value>,
}

#[derive(Deserialize)]
#[serde(untagged)]
pub(super) enum Attribute {
    /// The answer is the attribute's value.
    One(String),
    /// The answer is an object.
    Several(Vec<String>),
}

impl Request {
    /// Returns the names of the requested attributes. No names stand for all.
    pub(super) fn attributes(&self) -> &[String] {
        match &self.attribute {
            None => &[],
            Some(Attribute::One(name)) => std::slice::from_ref(name),
            Some(Attribute::Several(names)) => names,
        }
    }
}

/// Converts `TYPE/MBEAN/ATTRIBUTES/PATH` or `exec/MBEAN/OPERATION` to the JSON form.
pub(super) fn from_url(path: &str) -> Value {
    let mut parts = split(path).into_iter();
    let kind = parts.next().unwrap_or_else(|| "version".to_owned());
    let mut request = json!({ "type": kind });
    if let Some(mbean) = parts.next() {
        request["mbean"] = json!(mbean);
    }
    if kind.eq_ignore_ascii_case("exec") {
        request["operation"] = json!(parts.next().unwrap_or_default());
        return request;
    }

    if let Some(list) = parts.next() {
        let names: Vec<_> = list.split(',').collect();
        request["attribute"] = if names.len() == 1 {
            json!(list)
        } else {
            json!(names)
        };
    }

    let rest: Vec<_> = parts
        .map(|part| part.replace('!', "!!").replace('/', "!/"))
        .collect();
    if !rest.is_empty() {
        request["path"] = json!(rest.join("/"));
    }
    request
}

/// Splits a path at its slashes. `!` escapes the next character.
pub(super) fn split(path: &str) -> Vec<String> {
    let (mut parts, mut part, mut characters) = (Vec::new(), String::new(), path.chars());
    while let Some(character) = characters.next() {
        match character {
            '!' => part.extend(characters.next()),
            '/' => parts.push(std::mem::take(&mut part)),
            _ => part.push(character),
        }
    }
    parts.push(part);
    parts.retain(|it| !it.is_empty());
    parts
}
