//! Detects secrets so that errors, logs and reports can mask them.
//!
//! The following values are treated as secret:
//!
//! - values whose key or variable name resembles a word such as `password`
//! - strings under a key that the schema does not have, which may be a mistyped `password`
//! - the contents of `${file:…}` placeholders
//! - passwords in URLs
//! - bean settings that come from environment variables

use std::borrow::Cow;
use std::ops::Range;

use config::{Value, ValueKind};

use super::origin::{self, Base, Substitution};
use crate::schema::{self, KeyKind, Shape};

/// The text shown instead of a secret.
pub const MASK: &str = "***";

/// A value is treated as a secret if its key or variable name contains one of these substrings.
const WORDS: [&str; 6] = [
    "password",
    "passphrase",
    "passwd",
    "secret",
    "token",
    "credential",
];
/// Like [`WORDS`], but matched only as whole words.
const SHORT_WORDS: [&str; 5] = ["pass", "pw", "pwd", "pin", "key"];

/// Returns whether a key or variable name suggests that its value is secret. Also matches slight
/// misspellings of words such as `password`.
pub(crate) fn is_secret_name(name: &str) -> bool {
    let lower = name.to_lowercase();
    if WORDS.iter().any(|word| lower.contains(word)) {
        return true;
    }

    // Despite its name, the policy setting `last_value_key` is not secret. It holds the name of a
    // message property.
    if lower.ends_with("last_value_key") {
        return false;
    }

    let words = words(name);
    words.iter().map(String::as_str).any(|word| {
        // `key` alone is too generic: it could be a map key or a message key.
        let is_short = SHORT_WORDS.contains(&word) && (word != "key" || words.len() > 1);
        is_short || WORDS.iter().any(|known| is_misspelling(word, known))
    })
}

fn is_misspelling(word: &str, known: &str) -> bool {
    let max_typos = if known.len() > 6 { 2 } else { 1 };
    // Every key is checked, and the edit distance is slow to compute, so two cheap tests come
    // first. Both tests rely on the fact that one typo adds or removes at most one letter.
    word.chars().count().abs_diff(known.len()) <= max_typos
        && known
            .bytes()
            .filter(|letter| !word.as_bytes().contains(letter))
            .count()
            <= max_typos
        && strsim::osa_distance(word, known) <= max_typos
}

/// Returns whether a string at `path` may be a secret that was written in the wrong place.
///
/// This is the case if the schema has no key at `path`. It is also the case if the schema expects a
/// table with a secret at `path`, as when someone writes `users.ada = "…"`.
pub(crate) fn may_be_misplaced(path: &[impl AsRef<str>]) -> bool {
    let mut names = path.iter().map(AsRef::as_ref);
    let Some(table) = names.next().and_then(schema::table) else {
        return true;
    };
    let mut keys = table.keys;
    match table.shape {
        Shape::Single => {}
        Shape::Named => _ = names.next(),
        Shape::Open => return false,
    }

    while let Some(name) = names.next() {
        match keys.iter().find(|key| key.name == name).map(|key| key.kind) {
            None => return true,
            Some(KeyKind::Table(inner)) => keys = inner,
            Some(KeyKind::Tables(inner)) => {
                names.next();
                keys = inner;
            }
            Some(_) => return false,
        }
    }

    keys.iter().any(|key| key.name == "password")
}

/// Splits a name into lower-case words: `apiKey` gives `api` and `key`.
fn words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut was_lower = false;
    for character in name.chars() {
        if !character.is_alphanumeric() || character.is_uppercase() && was_lower {
            words.push(String::new());
        }
        if character.is_alphanumeric()
            && let Some(word) = words.last_mut()
        {
            word.extend(character.to_lowercase());
        }
        was_lower = character.is_lowercase() || character.is_numeric();
    }

    words.retain(|word| !word.is_empty());
    words
}

/// Returns the text to show in an error message instead of a secret value, or `None` if the value
/// can be shown. Tables are never printed, so they need no redaction.
pub(crate) fn redaction(path: &[&str], value: &Value) -> Option<String> {
    if matches!(value.kind, ValueKind::Table(_)) {
        return None;
    }

    let sources = external(value);
    let origin = origin::of(value);
    let is_variable_secret = |name: &str| is_bean_setting(path) || is_secret_name(name);
    let is_secret = path.iter().skip(1).any(|name| is_secret_name(name))
        || (matches!(value.kind, ValueKind::String(_)) && may_be_misplaced(path))
        || origin
            .substitutions
            .iter()
            .any(|substitution| match substitution {
                Substitution::Variable(name) => is_variable_secret(name),
                Substitution::File(_) => true,
                Substitution::Key(key) => is_secret_name(key) || key.starts_with("beans."),
            })
        || match origin.base {
            Base::Variable(name) => is_variable_secret(name),
            Base::Code | Base::Definition(_) | Base::File(_) => false,
        }
        || has_secret_item(path, value);

    is_secret
        .then(|| describe_sources(value, &sources).unwrap_or_else(|| format!("`{MASK}` (secret)")))
}

fn is_bean_setting(path: &[&str]) -> bool {
    matches!(path, ["beans" | "message_converters", _, key, ..] if *key != "type")
}

fn has_secret_item(path: &[&str], value: &Value) -> bool {
    match &value.kind {
        ValueKind::Array(items) => items.iter().any(|item| match &item.kind {
            ValueKind::Table(_) => has_secret_item(path, item),
            _ => redaction(path, item).is_some(),
        }),
        ValueKind::Table(table) => table.iter().any(|(name, inner)| {
            let path = [path, &[name.as_str()]].concat();
            redaction(&path, inner).is_some() || has_secret_item(&path, inner)
        }),
        _ => false,
    }
}

/// Returns the text to show instead of a value that came, wholly or in part, from an environment
/// variable or a `${file:…}` placeholder. Returns `None` for any other value.
///
/// This function does not consider the name of the key.
#[must_use]
pub fn external_redaction(value: &Value) -> Option<String> {
    describe_sources(value, &external(value))
}

/// Masks the password of each URL in `text`.
#[must_use]
pub fn mask_passwords(text: &str) -> Cow<'_, str> {
    let passwords = passwords(text);
    if passwords.is_empty() {
        return text.into();
    }

    let mut masked = String::with_capacity(text.len());
    let mut at = 0;
    for password in passwords {
        masked.push_str(&text[at..password.start]);
        masked.push_str(MASK);
        at = password.end;
    }
    masked.push_str(&text[at..]);
    masked.into()
}

/// Returns the sorted byte ranges of the passwords in a URL's user info and options.
pub(crate) fn passwords(text: &str) -> Vec<Range<usize>> {
    let mut found = Vec::new();
    let mut authorities: Vec<usize> = text.match_indices("://").map(|(at, _)| at + 3).collect();
    if authorities.is_empty() {
        authorities.extend(text.find(':').map(|at| at + 1));
    }

    for (number, start) in authorities.iter().enumerate() {
        // A composite URL separates its addresses with commas.
        let until = authorities
            .get(number + 1)
            .map_or(text.len(), |next| text[..*next].rfind(',').unwrap_or(*next));
        let address = &text[*start..until.max(*start)];
        // A password may contain `@`, `?` or a quote, so search for the last `@`.
        if let Some(end) = address.rfind('@')
            && let Some(colon) = address[..end].find(':')
        {
            found.push(start + colon + 1..start + end);
        }
    }

    for (equals, _) in text.match_indices('=') {
        let is_delimiter =
            |character: char| !(character.is_alphanumeric() || "_-.".contains(character));
        let name = text[..equals]
            .rsplit(is_delimiter)
            .next()
            .unwrap_or_default();
        let start = equals + 1;
        // Only `&` or a quote ends the password, because it may contain any other character.
        let end = text[start..]
            .find(['&', '"', '\''])
            .map_or(text.len(), |end| start + end);
        let overlaps = found
            .iter()
            .any(|other: &Range<usize>| start < other.end && other.start < end);
        if is_secret_name(name) && !overlaps {
            found.push(start..end);
        }
    }

    found.sort_unstable_by_key(|password| password.start);
    found
}

/// Masks the default value in `placeholder` if the configuration key at `path` holds a secret.
pub(crate) fn mask_default(path: &[String], placeholder: String) -> String {
    if !path.iter().skip(1).any(|name| is_secret_name(name)) || is_reference(&placeholder) {
        return placeholder;
    }
    match placeholder.split_once(":-") {
        Some((name, _)) if is_reference(&format!("{name}}}")) => format!("{name}:-{MASK}}}"),
        _ => format!("${{{MASK}"),
    }
}

/// Returns whether `text` consists of one placeholder with no default value, such as `${PASSWORD}`.
/// Such text is safe to show because it names a secret without containing it.
pub(crate) fn is_reference(text: &str) -> bool {
    let inner = text
        .strip_prefix("${")
        .and_then(|inner| inner.strip_suffix('}'));
    inner.is_some_and(|inner| !inner.contains(['{', '}', '$']) && !inner.contains(":-"))
}

/// An environment variable or file that supplied all or part of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum External<'a> {
    Variable(Cow<'a, str>),
    File(Cow<'a, str>),
}

fn external(value: &Value) -> Vec<External<'_>> {
    let mut sources = Vec::new();
    collect(value, &mut sources);
    sources.sort_unstable();
    sources.dedup();
    sources
}

fn collect<'a>(value: &'a Value, sources: &mut Vec<External<'a>>) {
    if let ValueKind::Table(table) = &value.kind {
        // Check only the table's entries. The table's own origin may be an environment variable
        // that merely set one key inside it.
        for value in table.values() {
            collect(value, sources);
        }
        return;
    }

    let origin = origin::of(value);
    if let Base::Variable(name) = origin.base {
        sources.push(External::Variable(name.into()));
    }
    for substitution in origin.substitutions {
        match substitution {
            Substitution::Variable(name) => sources.push(External::Variable(name)),
            Substitution::File(path) => sources.push(External::File(path)),
            Substitution::Key(_) => {}
        }
    }

    if let ValueKind::Array(items) = &value.kind {
        for item in items {
            collect(item, sources);
        }
    }
}

fn describe_sources(value: &Value, sources: &[External<'_>]) -> Option<String> {
    let name = |source: &External<'_>| match source {
        External::Variable(name) => format!("environment variable `{name}`"),
        External::File(path) => format!("file `{path}`"),
    };
    let is_whole = matches!(origin::of(value).base, Base::Variable(_));

    match sources {
        [] => None,
        [only] if is_whole => Some(format!("the value of {}", name(only))),
        [only] => Some(format!("derived from {}", name(only))),
        several => Some(format!(
            "derived from {}",
            several.iter().map(name).collect::<Vec<_>>().join(" and ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_names_that_suggest_a_secret_are_detected() {
        for name in [
            "password",
            "jms.password",
            "SMTP_PASSWORD",
            "clientSecret",
            "api_key",
            "access-token",
            "pasword",
            "apiKey",
            "mailPwd",
            "jms.pasword",
            "passwort",
            "SMTP_PW",
            "pin",
            "secrte",
            "credentails",
        ] {
            assert!(is_secret_name(name), "{name}");
        }

        for name in [
            "url",
            "key",
            "keys",
            "monkey",
            "last_value_key",
            "name",
            "user",
            "sector",
            "broken",
            "message_converter",
            "prefetch",
            "memory_limit",
            "concurrency",
            "receive_timeout",
            "client_id",
            "queue",
            "topic",
            "persistent",
        ] {
            assert!(!is_secret_name(name), "{name}");
        }
    }

    #[test]
    fn passwords_in_urls_are_masked() {
        for (url, masked) in [
            ("vm://local", "vm://local"),
            ("vm://local?jms.clientID=a", "vm://local?jms.clientID=a"),
            (
                "tcp://h:1?jms.userName=u&jms.password=p?&x=1",
                "tcp://h:1?jms.userName=u&jms.password=***&x=1",
            ),
            ("smtp://u:p@h:25/x", "smtp://u:***@h:25/x"),
            ("smtp://u:p@q@h?a=1", "smtp://u:***@h?a=1"),
            ("postgres://u:it's@h/db", "postgres://u:***@h/db"),
            ("smtp://u@h", "smtp://u@h"),
            ("mailto:u:p@h", "mailto:u:***@h"),
            ("no url", "no url"),
            ("ä://ö:ü@ß", "ä://ö:***@ß"),
        ] {
            assert_eq!(mask_passwords(url), masked, "{url}");
        }
    }
}
