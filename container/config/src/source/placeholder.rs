//! Expands the placeholders `${env:NAME}`, `${file:PATH}` and `${table.key}`. Each accepts a
//! `:-default` suffix. `$${` escapes a literal `${`.
//!
//! Values from environment variables and referenced files are never expanded further.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::Path;

use config::{Map, Value, ValueKind};
use corriere_core::encoding;
use corriere_core::nearest::{did_you_mean, nearest};

use crate::diagnostics::origin::{self, Substitution};
use crate::key_path;
use crate::schema::{self, Shape};

/// A placeholder that cannot be resolved.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PlaceholderError {
    pub(crate) placeholder: String,
    pub(crate) reason: String,
    /// The path of the key that the placeholder refers to. Set only if expansion failed because
    /// that key is undefined.
    pub(crate) undefined: Option<Vec<String>>,
}

struct LookupError {
    reason: String,
    undefined: Option<Vec<String>>,
}

impl From<String> for LookupError {
    fn from(reason: String) -> Self {
        Self {
            reason,
            undefined: None,
        }
    }
}

/// Expands all placeholders in `tree`. Returns the key path and error for each string that cannot
/// be expanded. Such strings are left unchanged.
pub(crate) fn expand(
    tree: &mut Map<String, Value>,
    environment: &HashMap<String, String>,
    directory: &Path,
) -> Vec<(Vec<String>, PlaceholderError)> {
    let original = tree.clone();
    let expander = Expander {
        tree: &original,
        environment,
        directory,
    };

    let mut errors = Vec::new();
    for (key, value) in tree.iter_mut() {
        expander.walk(value, &mut vec![key.clone()], &mut errors);
        // Open tables, such as those of beans, keep their empty values, because a bean may require
        // a key whose value is empty.
        if schema::table(key).is_some_and(|table| table.shape != Shape::Open) {
            unset_empty_defaults(value, &original[key]);
        }
    }

    errors
}

/// Removes each key whose value is empty because it consists only of a placeholder with an empty
/// default.
fn unset_empty_defaults(expanded: &mut Value, original: &Value) {
    let (ValueKind::Table(expanded), ValueKind::Table(original)) =
        (&mut expanded.kind, &original.kind)
    else {
        return;
    };

    expanded.retain(|key, value| {
        unset_empty_defaults(value, &original[key]);
        !matches!(
            (&value.kind, &original[key].kind),
            (ValueKind::String(text), ValueKind::String(written)) if text.is_empty() && written.contains(":-}")
        )
    });
}

struct Expander<'a> {
    /// The configuration values before any placeholders are expanded.
    tree: &'a Map<String, Value>,
    environment: &'a HashMap<String, String>,
    /// Base directory for relative paths.
    directory: &'a Path,
}

/// Maximum number of placeholders expanded for one value. Guards against exponential expansion.
const MAX_EXPANSIONS: usize = 1_000;
/// Maximum depth to which placeholders may be nested, through default values or references to other
/// keys.
const MAX_DEPTH: usize = 32;

/// The variables, files and keys that were substituted into one configuration value, without
/// duplicates.
#[derive(Default)]
struct Substitutions {
    all: Vec<Substitution<'static>>,
    /// Number of placeholders expanded so far.
    count: usize,
    depth: usize,
}

impl Substitutions {
    fn record(&mut self, substitution: Substitution<'static>) {
        if !self.all.contains(&substitution) {
            self.all.push(substitution);
        }
    }
}

impl Expander<'_> {
    fn walk(
        &self,
        value: &mut Value,
        path: &mut Vec<String>,
        errors: &mut Vec<(Vec<String>, PlaceholderError)>,
    ) {
        match &value.kind {
            ValueKind::String(text)
                if text.contains("${") && origin::variable_of(value).is_none() =>
            {
                let mut substitutions = Substitutions::default();
                match self.expand_text(text, &mut vec![path.clone()], &mut substitutions) {
                    Ok(expanded) => {
                        let origin = origin::with_substitutions(value.origin(), &substitutions.all);
                        *value = Value::new(Some(&origin), expanded);
                    }
                    Err(error) => errors.push((path.clone(), error)),
                }
            }
            _ => self.walk_into(&mut value.kind, path, errors),
        }
    }

    fn walk_into(
        &self,
        kind: &mut ValueKind,
        path: &mut Vec<String>,
        errors: &mut Vec<(Vec<String>, PlaceholderError)>,
    ) {
        match kind {
            ValueKind::Table(table) => {
                for (key, value) in table.iter_mut() {
                    path.push(key.clone());
                    self.walk(value, path, errors);
                    path.pop();
                }
            }
            ValueKind::Array(values) => {
                for value in values {
                    self.walk(value, path, errors);
                }
            }
            _ => {}
        }
    }

    /// Expands the placeholders in `text`. `stack` lists the keys that are currently being
    /// expanded, and is used to detect circular references.
    fn expand_text(
        &self,
        text: &str,
        stack: &mut Vec<Vec<String>>,
        substitutions: &mut Substitutions,
    ) -> Result<String, PlaceholderError> {
        let mut expanded = String::with_capacity(text.len());
        let mut rest = text;

        while let Some(start) = rest.find("${") {
            if let Some(before) = rest[..start].strip_suffix('$') {
                expanded.push_str(before);
                expanded.push_str("${");
                rest = &rest[start + 2..];
                continue;
            }

            expanded.push_str(&rest[..start]);
            let inside = &rest[start + 2..];
            let end = closing_brace(inside).ok_or_else(|| PlaceholderError {
                placeholder: rest[start..].to_owned(),
                reason: "has no closing brace".to_owned(),
                undefined: None,
            })?;

            substitutions.count += 1;
            substitutions.depth += 1;
            if substitutions.count > MAX_EXPANSIONS || substitutions.depth > MAX_DEPTH {
                return Err(PlaceholderError {
                    placeholder: rest[start..start + 2 + end + 1].chars().take(80).collect(),
                    reason: format!(
                        "exceeds the limit of {MAX_EXPANSIONS} expansions or {MAX_DEPTH} nesting levels per value"
                    ),
                    undefined: None,
                });
            }

            expanded.push_str(&self.placeholder(&inside[..end], stack, substitutions)?);
            substitutions.depth -= 1;
            rest = &inside[end + 1..];
        }

        expanded.push_str(rest);
        Ok(expanded)
    }

    fn placeholder(
        &self,
        inside: &str,
        stack: &mut Vec<Vec<String>>,
        substitutions: &mut Substitutions,
    ) -> Result<String, PlaceholderError> {
        let (name, default) = match inside.split_once(":-") {
            Some((name, default)) => (name, Some(default)),
            None => (inside, None),
        };
        let to_error = |error: LookupError| PlaceholderError {
            placeholder: format!("${{{inside}}}"),
            reason: error.reason,
            undefined: error.undefined,
        };

        match (
            self.lookup(name, stack, substitutions).map_err(to_error)?,
            default,
        ) {
            // As in a shell, the default also applies if the variable is empty.
            (Some(found), Some(default)) if found.is_empty() && name.starts_with("env:") => {
                self.expand_text(default, stack, substitutions)
            }
            (Some(found), _) => Ok(found),
            (None, Some(default)) => self.expand_text(default, stack, substitutions),
            (None, None) => Err(to_error(self.undefined_error(name))),
        }
    }

    /// Returns the value of the variable, file or key that a placeholder refers to, or `None` if it
    /// does not exist.
    fn lookup(
        &self,
        name: &str,
        stack: &mut Vec<Vec<String>>,
        substitutions: &mut Substitutions,
    ) -> Result<Option<String>, LookupError> {
        if let Some(variable) = name.strip_prefix("env:") {
            let found = self.environment.get(variable).cloned();
            if found.is_some() {
                substitutions.record(Substitution::Variable(variable.to_owned().into()));
            }
            return Ok(found);
        }

        if let Some(path) = name.strip_prefix("file:") {
            let found = self.file(path)?;
            if found.is_some() {
                substitutions.record(Substitution::File(path.to_owned().into()));
            }
            return Ok(found);
        }

        self.key(name, stack, substitutions)
    }

    /// Builds the error for a placeholder that refers to a nonexistent variable, file or key.
    fn undefined_error(&self, name: &str) -> LookupError {
        if let Some(variable) = name.strip_prefix("env:") {
            if let Some((before, default)) = variable.split_once(':') {
                let intended = format!("${{env:{before}:-{default}}}");
                return format!("must use `:-` before its default; did you mean `{intended}`?")
                    .into();
            }
            let suggestion = did_you_mean(nearest(
                variable,
                self.environment.keys().map(String::as_str),
            ));
            return format!(
                "has no default, and environment variable `{variable}` is not set{suggestion}"
            )
            .into();
        }

        if let Some(path) = name.strip_prefix("file:") {
            let path = self.directory.join(path);
            let path = std::path::absolute(&path).unwrap_or(path);
            return format!(
                "has no default, and file `{}` does not exist",
                path.display()
            )
            .into();
        }

        if self.environment.contains_key(name) {
            let reason = format!(
                "has no default, and key `{name}` is not defined; did you mean the environment \
                 variable `${{env:{name}}}`?"
            );
            return reason.into();
        }

        let mut known = Vec::new();
        collect_keys(self.tree, &mut Vec::new(), &mut known);
        let suggestion = did_you_mean(nearest(name, known.iter().map(String::as_str)));
        LookupError {
            reason: format!("has no default, and key `{name}` is not defined{suggestion}"),
            undefined: key_path::parse(name),
        }
    }

    /// Reads a file and strips one trailing newline. Returns `None` if the file does not exist.
    fn file(&self, path: &str) -> Result<Option<String>, String> {
        let path = self.directory.join(path);
        let unreadable = |error: &dyn std::fmt::Display| {
            let path = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
            format!("refers to unreadable file `{}`: {error}", path.display())
        };

        let mut text = match encoding::read_file(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(unreadable(&error)),
        };

        if text.ends_with('\n') {
            text.pop();
            if text.ends_with('\r') {
                text.pop();
            }
        }

        Ok(Some(text))
    }

    fn key(
        &self,
        name: &str,
        stack: &mut Vec<Vec<String>>,
        substitutions: &mut Substitutions,
    ) -> Result<Option<String>, LookupError> {
        let path = key_path::parse(name).ok_or_else(|| {
            "is invalid; expected `${env:NAME}`, `${file:PATH}` or `${table.key}`".to_owned()
        })?;
        let Some(value) = self.value(&path) else {
            return Ok(None);
        };
        if stack.contains(&path) {
            let through: Vec<_> = stack
                .iter()
                .map(|key| format!("`{}`", key_path::format(key)))
                .collect();
            return Err(format!("refers to itself through {}", through.join(" and ")).into());
        }

        substitutions.record(Substitution::Key(key_path::format(&path).into()));
        let variable = origin::variable_of(value);
        if let Some(variable) = variable {
            substitutions.record(Substitution::Variable(variable.to_owned().into()));
        }

        match &value.kind {
            ValueKind::Table(_) | ValueKind::Array(_) | ValueKind::Nil => {
                Err("refers to a value that is not a string or number"
                    .to_owned()
                    .into())
            }
            ValueKind::String(text) if variable.is_some() => Ok(Some(text.clone())),
            ValueKind::String(text) => {
                stack.push(path);
                let expanded = self
                    .expand_text(text, stack, substitutions)
                    .map_err(|error| LookupError {
                        reason: format!(
                            "refers to a value whose placeholder `{}` {}",
                            error.placeholder, error.reason
                        ),
                        undefined: error.undefined,
                    })?;
                stack.pop();
                Ok(Some(expanded))
            }
            _ => Ok(Some(value.to_string())),
        }
    }

    fn value(&self, path: &[String]) -> Option<&Value> {
        let (first, rest) = path.split_first()?;
        let mut value = self.tree.get(first)?;
        for segment in rest {
            let ValueKind::Table(table) = &value.kind else {
                return None;
            };
            value = table.get(segment)?;
        }
        Some(value)
    }
}

/// Collects the keys that a placeholder can reference.
fn collect_keys(table: &Map<String, Value>, path: &mut Vec<String>, known: &mut Vec<String>) {
    for (name, value) in table {
        path.push(name.clone());
        match &value.kind {
            ValueKind::Table(inner) => collect_keys(inner, path, known),
            ValueKind::Array(_) | ValueKind::Nil => {}
            _ => known.push(key_path::format(path)),
        }
        path.pop();
    }
}

/// Returns the offset of a placeholder's closing brace, skipping nested placeholders.
fn closing_brace(inside: &str) -> Option<usize> {
    let mut depth = 0_usize;
    let mut characters = inside.char_indices().peekable();
    while let Some((position, character)) = characters.next() {
        match character {
            '$' if matches!(characters.peek(), Some((_, '{'))) => {
                characters.next();
                depth += 1;
            }
            '}' if depth == 0 => return Some(position),
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}
