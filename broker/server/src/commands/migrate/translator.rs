//! The state of a translation, and typed access to attributes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use anyhow::{Result, bail};
use corriere_broker_net::security::Users;
use corriere_core::DestinationPattern;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;

use super::output::{Setting, printable};
use super::xml::Element;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Severity {
    /// Clients or their messages would be treated differently than by ActiveMQ, so the user must
    /// decide.
    Change,
    /// The difference loses no message and gives nobody more access.
    Note,
}

/// Who may use a broker whose `activemq.xml` has no users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Access {
    /// Clients log in as the users in users.toml, which `corriere user add` edits.
    Users,
    /// Only clients on this machine can connect.
    Loopback,
    /// Everybody who reaches the broker may do everything, as on ActiveMQ.
    Anonymous,
}

#[derive(Debug, PartialEq, Serialize)]
pub(super) struct Finding {
    pub(super) line: usize,
    pub(super) severity: Severity,
    pub(super) subject: String,
    pub(super) advice: String,
}

/// Collects the settings, files and findings for one `activemq.xml`. It writes nothing.
#[derive(Default)]
pub(super) struct Translator {
    /// The absolute path of the directory that contains `activemq.xml`.
    pub(super) source_directory: PathBuf,
    /// The absolute path of the directory for the files that the configuration refers to.
    pub(super) directory: PathBuf,
    /// The properties from the command line.
    pub(super) overrides: BTreeMap<String, String>,
    pub(super) properties: BTreeMap<String, String>,
    pub(super) settings: Vec<Setting>,
    pub(super) findings: Vec<Finding>,
    /// The value of `--access`, or `Users` once the file has turned out to have users.
    pub(super) access: Option<Access>,
    /// Whether a plugin that is not translated may have kept clients out.
    pub(super) has_unknown_plugin: bool,
    /// The contents of the users file, if one has to be written.
    pub(super) users: Option<Users>,
    pub(super) secrets: Vec<(PathBuf, String)>,
    pub(super) table_names: BTreeSet<String>,
}

impl Translator {
    pub(super) fn translate(&mut self, document: &Element) -> Result<()> {
        let beans = document.first("beans").unwrap_or(document);
        let Some(broker) = beans.first("broker") else {
            bail!(
                "expected a <broker> element; if another file is imported for it, pass that file"
            );
        };
        self.load_properties(beans);
        self.broker(broker, beans);
        self.policies(broker);
        let virtual_topics = self.routing(broker);
        self.security(broker, &virtual_topics)?;
        self.transport_connectors(broker);
        self.network_connectors(broker);
        self.report_unread(document);
        Ok(())
    }

    /// Records a finding about `element`, or about its attribute if `attribute` is not empty.
    pub(super) fn report(
        &mut self,
        severity: Severity,
        element: &Element,
        attribute: &str,
        advice: impl Display,
    ) {
        let line = element
            .attributes
            .iter()
            .find(|it| it.name == attribute)
            .map_or(element.line, |it| it.line);
        let subject = printable(format!("<{}> {attribute}", element.kind()).trim_end());
        let finding = Finding {
            line,
            severity,
            subject,
            advice: printable(&advice.to_string()),
        };
        if !self.findings.contains(&finding) {
            self.findings.push(finding);
        }
    }

    pub(super) fn change(&mut self, element: &Element, attribute: &str, advice: impl Display) {
        self.report(Severity::Change, element, attribute, advice);
    }

    pub(super) fn note(&mut self, element: &Element, attribute: &str, advice: impl Display) {
        self.report(Severity::Note, element, attribute, advice);
    }

    /// Adds `key = value` lines to a table.
    pub(super) fn set(&mut self, source: &Element, table: &str, lines: impl Into<String>) {
        self.add(source, table, None, lines.into());
    }

    /// Adds an item to an array in `[broker]`.
    pub(super) fn append(&mut self, source: &Element, list: &'static str, item: String) {
        self.add(source, "broker", Some(list), item);
    }

    fn add(&mut self, source: &Element, table: &str, list: Option<&'static str>, text: String) {
        let (table, element, line) = (table.to_owned(), source.name.clone(), source.line);
        self.settings.push(Setting {
            table,
            list,
            text,
            element,
            line,
            is_rejected: false,
        });
    }

    /// Returns the path of a new table in `broker.GROUP` whose name resembles `label`.
    pub(super) fn new_table(&mut self, group: &str, label: &str) -> String {
        let label = label.replace('>', "all").replace('*', "any");
        let label = label.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_");
        let mut table = format!("broker.{group}.{label}");
        let mut number = 1;
        // Keys are case-insensitive in environment variables.
        while !self.table_names.insert(table.to_lowercase()) {
            number += 1;
            table = format!("broker.{group}.{label}_{number}");
        }
        table
    }

    /// Moves the `password` attribute to a private file, and returns a placeholder for use in a
    /// URL.
    pub(super) fn password_placeholder(
        &mut self,
        element: &Element,
        purpose: &str,
    ) -> Option<String> {
        let mut password = self.text(element, "password")?;
        if password.is_empty() {
            return None;
        }
        let path = self
            .directory
            .join(format!("{purpose}-{}.secret", self.secrets.len() + 1));
        if password.starts_with("ENC(") {
            let advice = format!(
                "is encrypted; write the percent-encoded password to {}",
                path.display()
            );
            self.change(element, "password", advice);
            password = "unknown".to_owned();
        }
        let placeholder = format!("${{file:{}}}", path.display());
        self.secrets.push((path, encode(&password)));
        Some(placeholder)
    }

    /// Returns the value of an attribute. Reports it and returns `None` if a placeholder cannot be
    /// resolved.
    pub(super) fn text(&mut self, element: &Element, name: &str) -> Option<String> {
        match self.resolve(&element.attribute(name)?.value, &[]) {
            Ok(value) => Some(value),
            Err(error) => {
                self.change(element, name, error);
                None
            }
        }
    }

    pub(super) fn flag(&mut self, element: &Element, name: &str) -> Option<bool> {
        self.parsed(element, name, "`true` or `false`", |text| text.parse().ok())
    }

    pub(super) fn is_set(&mut self, element: &Element, name: &str) -> bool {
        self.flag(element, name) == Some(true)
    }

    pub(super) fn number(&mut self, element: &Element, name: &str) -> Option<i64> {
        self.parsed(element, name, "a number", |text| text.parse().ok())
    }

    /// Returns a number, unless it is 0 or -1, with which ActiveMQ turns a feature off.
    pub(super) fn positive(&mut self, element: &Element, name: &str) -> Option<u64> {
        u64::try_from(self.number(element, name)?)
            .ok()
            .filter(|number| *number > 0)
    }

    /// Returns a size in bytes, unless it is 0, which means no limit.
    pub(super) fn size(&mut self, element: &Element, name: &str) -> Option<u64> {
        let bytes = self.parsed(element, name, "a size such as `64 mb`", |text| {
            let digits = text.trim_end_matches(|it: char| !it.is_ascii_digit());
            let unit: u64 = match text[digits.len()..].trim() {
                "" | "b" => 1,
                "k" | "kb" => 1 << 10,
                "m" | "mb" => 1 << 20,
                "g" | "gb" => 1 << 30,
                _ => return None,
            };
            unit.checked_mul(digits.parse().ok()?)
        });
        bytes.filter(|bytes| *bytes > 0)
    }

    fn parsed<T>(
        &mut self,
        element: &Element,
        name: &str,
        expected: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(&self.text(element, name)?.trim().to_lowercase());
        if value.is_none() {
            self.change(element, name, format!("is ignored; expected {expected}"));
        }
        value
    }

    /// Returns the patterns in the `queue` and `topic` attributes.
    pub(super) fn patterns(&mut self, element: &Element) -> Vec<DestinationPattern> {
        if element.peek("queue").is_none() && element.peek("topic").is_none() {
            self.change(
                element,
                "",
                "is left out; expected a `queue` or `topic` attribute",
            );
        }
        let mut patterns = self.patterns_in(element, "queue", false);
        patterns.extend(self.patterns_in(element, "topic", true));
        patterns
    }

    /// Returns the comma-separated patterns in an attribute.
    pub(super) fn patterns_in(
        &mut self,
        element: &Element,
        name: &str,
        is_topic: bool,
    ) -> Vec<DestinationPattern> {
        let mut patterns = Vec::new();
        for member in split_list(&self.text(element, name).unwrap_or_default()) {
            let result = match member.split_once("://") {
                Some(("queue", member)) => DestinationPattern::queue(member),
                Some(("topic", member)) => DestinationPattern::topic(member),
                _ if is_topic => DestinationPattern::topic(member),
                _ => DestinationPattern::queue(member),
            };
            match result {
                Ok(pattern) => patterns.push(pattern),
                Err(error) => self.change(element, name, format!("is left out: {error}")),
            }
        }
        patterns
    }

    /// Returns the destinations of the `<queue>` and `<topic>` elements in the children called
    /// `list`.
    pub(super) fn destinations(&mut self, parent: &Element, list: &str) -> Vec<DestinationPattern> {
        let mut destinations = Vec::new();
        for element in parent.all(&format!("{list}/queue|topic")) {
            // Next to `physicalName`, `name` only names the Spring bean.
            element.attribute("name");
            let name = if element.peek("physicalName").is_some() {
                "physicalName"
            } else {
                "name"
            };
            destinations.extend(self.patterns_in(element, name, element.name == "topic"));
        }
        destinations
    }
}

pub(super) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Percent-encodes a part of a URL.
pub(super) fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// Returns the patterns for all queues and for all topics.
pub(super) fn everything() -> Vec<DestinationPattern> {
    [
        DestinationPattern::queue(">"),
        DestinationPattern::topic(">"),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Returns the pattern for the destinations that match both `a` and `b`, if there are any.
pub(super) fn intersection(
    a: &DestinationPattern,
    b: &DestinationPattern,
) -> Option<DestinationPattern> {
    let (a, b) = (a.as_destination(), b.as_destination());
    if a.kind() != b.kind() {
        return None;
    }
    let name = corriere_core::virtual_topics::intersection(a.name(), b.name())?;
    if a.is_topic() {
        DestinationPattern::topic(&name).ok()
    } else {
        DestinationPattern::queue(&name).ok()
    }
}
