//! The configuration that is being written.
//!
//! The translation does not repeat the broker's rules for valid settings. It asks the validator of
//! `corriere check`, and turns each setting that the validator rejects into a comment.

use anyhow::{Result, ensure};
use corriere::Application;
use corriere::config::Document;

const BROKER: &str = "broker";

/// Keys that are accepted or rejected together.
#[derive(Debug)]
pub(super) struct Setting {
    pub(super) table: String,
    /// The key of the array in which `text` is an item. If `None`, `text` has `key = value` lines.
    pub(super) list: Option<&'static str>,
    pub(super) text: String,
    /// The name of the XML element that the setting comes from.
    pub(super) element: String,
    pub(super) line: usize,
    pub(super) is_rejected: bool,
}

/// Rejects settings until the rest is valid, and returns their indexes with the reasons. A setting
/// must come after those that it needs.
pub(super) fn reject_invalid(settings: &mut [Setting]) -> Result<Vec<(usize, String)>> {
    let mut rejected = Vec::new();
    while let Err(mut reason) = check(&render(settings)) {
        // Bisects for the shortest invalid prefix.
        let (mut valid, mut invalid) = (0, settings.len());
        while invalid - valid > 1 {
            let middle = usize::midpoint(valid, invalid);
            match check(&render(&settings[..middle])) {
                Ok(()) => valid = middle,
                Err(error) => (invalid, reason) = (middle, error),
            }
        }
        let (earlier, later) = settings.split_at_mut(valid);
        let table = later[0].table.clone();
        // Leaving out users or rules would open the broker.
        let is_essential =
            table.starts_with("broker.permissions.") || later[0].text.starts_with("users_file");
        ensure!(
            !is_essential && !later[0].is_rejected,
            "cannot translate line {}: {reason}",
            later[0].line
        );
        later[0].is_rejected = true;
        // The other keys of a named table mean nothing without its first.
        if table.matches('.').count() > 1 && earlier.iter().all(|it| it.table != table) {
            for setting in later.iter_mut().filter(|it| it.table == table) {
                setting.is_rejected = true;
            }
        }
        rejected.push((valid, reason));
    }
    Ok(rejected)
}

/// Validates a configuration for the standalone broker, and returns the first error.
pub(super) fn check(configuration: &str) -> Result<(), String> {
    let result = Document::from_text("output", configuration).and_then(|mut document| {
        if !document.contains(&["broker", "data_directory"]) {
            document.set("broker.data_directory", "data");
        }
        Application::from_document(document).check()
    });
    let Err(error) = result else { return Ok(()) };

    let error = error.to_string();
    let first = error
        .lines()
        .find(|line| !line.ends_with("errors:"))
        .unwrap_or_default();
    let first = first.trim_start_matches("- ");

    // The position refers to a text that the user never sees.
    let Some((key, rest)) = first.split_once(" (output:") else {
        return Err(first.to_owned());
    };
    Err(format!(
        "{key}{}",
        rest.split_once(')').map_or(rest, |(_, reason)| reason)
    ))
}

pub(super) fn render(settings: &[Setting]) -> String {
    let mut tables: Vec<(&str, Vec<&Setting>)> = vec![(BROKER, Vec::new())];
    for setting in settings {
        match tables
            .iter_mut()
            .rfind(|(table, _)| *table == setting.table)
        {
            Some((_, members)) => members.push(setting),
            None => tables.push((setting.table.as_str(), vec![setting])),
        }
    }

    let mut lines = Vec::new();
    for (table, members) in tables {
        let is_unused = table != BROKER && members.iter().all(|it| it.is_rejected);
        lines.push(format!("\n{}[{table}]", if is_unused { "# " } else { "" }));
        let mut lists = Vec::new();
        for setting in &members {
            match setting.list {
                None => lines.push(setting.render("", "")),
                Some(list) if !lists.contains(&list) => lists.push(list),
                Some(_) => {}
            }
        }
        for list in lists {
            lines.push(format!("{list} = ["));
            lines.extend(
                members
                    .iter()
                    .filter(|it| it.list == Some(list))
                    .map(|it| it.render("    ", ",")),
            );
            lines.push("]".to_owned());
        }
    }
    lines.join("\n")
}

impl Setting {
    fn render(&self, indent: &str, separator: &str) -> String {
        let marker = if self.is_rejected { "# " } else { "" };
        let mut lines: Vec<_> = self
            .text
            .lines()
            .map(|line| format!("{indent}{marker}{line}{separator}"))
            .collect();
        lines[0] = format!(
            "{:<48}  # <{}>, line {}",
            lines[0],
            printable(&self.element),
            self.line
        );
        lines.join("\n")
    }
}

/// Returns a TOML string.
pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text)
        .to_string()
        .replace('\x7f', "\\u007f")
}

/// Returns a TOML array of strings.
pub(super) fn array<T: AsRef<str>>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| quote(item.as_ref())).collect();
    format!("[{}]", items.join(", "))
}

/// Makes text from the input safe for a comment and for a terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}
