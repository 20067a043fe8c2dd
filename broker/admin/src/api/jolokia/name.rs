//! JMX object names and their patterns.

use std::collections::BTreeMap;
use std::fmt;

const DOMAIN: &str = "org.apache.activemq";
/// The longest pattern, which bounds the cost of matching it.
pub(super) const MAX_PATTERN_BYTES: usize = 1024;

/// The name of a bean in ActiveMQ's domain. It is displayed in the canonical form, with sorted
/// keys.
#[derive(Clone, Default)]
pub(super) struct Name(BTreeMap<&'static str, String>);

impl Name {
    /// Adds a key. Replaces the characters that JMX reserves in the same way as ActiveMQ.
    pub(super) fn with(mut self, key: &'static str, value: &str) -> Self {
        let value = value.replace([':', ',', '\'', '"'], "_");
        self.0.insert(
            key,
            value
                .replace('?', "&qe;")
                .replace('=', "&amp;")
                .replace('*', "&ast;"),
        );
        self
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<_> = self
            .0
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        write!(f, "{DOMAIN}:{}", pairs.join(","))
    }
}

/// A name from a request, in which `*` and `?` are wildcards.
pub(super) struct Pattern<'a> {
    domain: &'a str,
    keys: BTreeMap<&'a str, &'a str>,
    allows_other_keys: bool,
    pub(super) has_wildcard: bool,
}

impl<'a> Pattern<'a> {
    /// Parses `DOMAIN:KEY=VALUE,...`, or returns `None` if the text is malformed or too long.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        if text.len() > MAX_PATTERN_BYTES {
            return None;
        }
        let (domain, list) = text.split_once(':')?;
        let (mut keys, mut allows_other_keys) = (BTreeMap::new(), false);
        for item in list.split(',') {
            if item == "*" {
                allows_other_keys = true;
            } else {
                let (key, value) = item.split_once('=')?;
                keys.insert(key, value);
            }
        }
        Some(Self {
            domain,
            keys,
            allows_other_keys,
            has_wildcard: text.contains(['*', '?']),
        })
    }

    pub(super) fn value(&self, key: &str) -> Option<&'a str> {
        self.keys.get(key).copied()
    }

    pub(super) fn matches(&self, name: &Name) -> bool {
        (self.allows_other_keys || self.keys.len() == name.0.len())
            && self
                .keys
                .iter()
                .all(|(key, pattern)| name.0.get(*key).is_some_and(|it| glob(pattern, it)))
            && glob(self.domain, DOMAIN)
    }
}

fn glob(pattern: &str, text: &str) -> bool {
    let (mut pattern, mut text) = (pattern.chars(), text.chars());
    // Where to continue if the latest `*` has to cover one more character.
    let mut retry = None;
    loop {
        let expected = pattern.next();
        if expected == Some('*') {
            retry = Some((pattern.clone(), text.clone()));
            continue;
        }
        let Some(actual) = text.next() else {
            return expected.is_none();
        };
        if expected != Some(actual) && expected != Some('?') {
            let Some((after_star, rest)) = &mut retry else {
                return false;
            };
            rest.next();
            (pattern, text) = (after_star.clone(), rest.clone());
        }
    }
}
