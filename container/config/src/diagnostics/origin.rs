//! Tracks where each configuration value came from.
//!
//! A value can have several sources: the place where it was set, and the source of each placeholder
//! in it. The `config` crate stores only one origin string per value, so this module encodes all
//! sources in that string.

use std::borrow::Cow;

use config::Value;

const CODE: &str = "code";
const VARIABLE: &str = "variable ";
const DEFINITION: &str = "definition ";
const FILE: &str = "file ";
/// Separates the parts of an encoded origin string. NUL is used because it cannot occur in the name
/// of a variable, key or file.
const SEPARATOR: char = '\0';

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ValueOrigin<'a> {
    pub(crate) base: Base<'a>,
    /// The sources of the text that replaced the placeholders in the value.
    pub(crate) substitutions: Vec<Substitution<'a>>,
}

/// The source that set a configuration value: code, a listener definition, an environment variable
/// or a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Base<'a> {
    Code,
    /// The value was set in a listener definition. The field holds the definition's source
    /// location.
    Definition(&'a str),
    Variable(&'a str),
    /// A configuration file, identified by its index in the list of loaded files.
    File(usize),
}

/// The source of a placeholder's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Substitution<'a> {
    /// An environment variable.
    Variable(Cow<'a, str>),
    /// A `${file:…}` placeholder. Holds the file path as written.
    File(Cow<'a, str>),
    /// A configuration key that the placeholder refers to.
    Key(Cow<'a, str>),
}

/// Returns the origin string for a configuration value that was set programmatically.
pub(crate) fn code() -> String {
    CODE.to_owned()
}

/// Returns the origin string for values that are set by the listener definition at the given source
/// `location`.
pub(crate) fn definition(location: &str) -> String {
    format!("{DEFINITION}{location}")
}

/// Returns the origin string for a value that is set by the environment variable `name`.
pub(crate) fn variable(name: &str) -> String {
    format!("{VARIABLE}{name}")
}

/// Returns the origin string for values that are set in the configuration file with index `number`.
pub(crate) fn file(number: usize) -> String {
    format!("{FILE}{number}")
}

/// Appends the source of each expanded placeholder to `before`, the string that records where a
/// value was set. `None` means that the value was set in code.
pub(crate) fn with_substitutions(
    before: Option<&str>,
    substitutions: &[Substitution<'_>],
) -> String {
    // The separator marks the value as expanded, even if only a default has applied.
    let mut origin = format!("{}{SEPARATOR}", before.unwrap_or(CODE));
    for substitution in substitutions {
        let (kind, name) = match substitution {
            Substitution::Variable(name) => ('v', name),
            Substitution::File(path) => ('f', path),
            Substitution::Key(key) => ('k', key),
        };
        origin.push(kind);
        origin.push_str(name);
        origin.push(SEPARATOR);
    }

    origin
}

/// Parses the origin string of `value`, which records where the value was set.
pub(crate) fn of(value: &Value) -> ValueOrigin<'_> {
    let mut parts = value.origin().unwrap_or(CODE).split(SEPARATOR);
    let base = parts.next().unwrap_or(CODE);
    let base = match (base.strip_prefix(VARIABLE), base.strip_prefix(FILE)) {
        (Some(name), _) => Base::Variable(name),
        (_, Some(number)) => number.parse().map_or(Base::Code, Base::File),
        _ => base
            .strip_prefix(DEFINITION)
            .map_or(Base::Code, Base::Definition),
    };

    let substitutions = parts
        .filter_map(|part| {
            let mut name = part.chars();
            let kind = name.next()?;
            let name = name.as_str().into();
            match kind {
                'v' => Some(Substitution::Variable(name)),
                'f' => Some(Substitution::File(name)),
                _ => Some(Substitution::Key(name)),
            }
        })
        .collect();

    ValueOrigin {
        base,
        substitutions,
    }
}

/// Returns whether `value` was set by an environment variable or written with a placeholder. Such a
/// value is a string, whichever type it stands for.
#[must_use]
pub fn is_substituted(value: &Value) -> bool {
    variable_of(value).is_some() || value.origin().is_some_and(|it| it.contains(SEPARATOR))
}

/// Returns the environment variable that set `value`, if any.
pub(crate) fn variable_of(value: &Value) -> Option<&str> {
    match of(value).base {
        Base::Variable(name) => Some(name),
        Base::Code | Base::Definition(_) | Base::File(_) => None,
    }
}
