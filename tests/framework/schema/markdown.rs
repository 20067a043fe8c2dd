//! Generates the Markdown tables that list the configuration keys in `docs/configuration.md`.

use std::fmt::Write;

use corriere_config::schema::{KeyKind, KeySchema, size, table, table_names};

const BEGIN: &str = "<!-- keys: ";
const END: &str = "<!-- end of keys -->";

/// Returns the dotted name and the keys of every configuration table, including nested tables such
/// as `broker.redelivery`.
pub(super) fn tables() -> Vec<(String, Vec<KeySchema>)> {
    let mut all = Vec::new();
    for table in table_names().into_iter().filter_map(table) {
        all.push((table.name.to_owned(), table.keys.to_vec()));
        if table.name == "listeners" {
            // Its nested tables are the same as those of `listener_containers`, and are documented
            // only there.
            continue;
        }
        for key in table.keys {
            if let KeyKind::Table(_) | KeyKind::Tables(_) = key.kind {
                all.push((format!("{}.{}", table.name, key.name), key.nested_keys()));
            }
        }
    }
    all
}

/// Regenerates the Markdown table after each `<!-- keys: NAME -->` marker. Returns the new document
/// and the names of the markers found.
pub(super) fn render(document: &str) -> (String, Vec<String>) {
    let (mut out, mut names, mut rest) = (String::new(), Vec::new(), document);
    while let Some((before, after)) = rest.split_once(BEGIN) {
        let (name, after) = after
            .split_once(" -->\n")
            .expect("marker should end on the same line");
        let (_, after) = after
            .split_once(END)
            .expect("start marker should have an end marker");
        let table = if name == "preset activemq" {
            preset()
        } else {
            key_table(name)
        };
        write!(out, "{before}{BEGIN}{name} -->\n{table}{END}")
            .expect("writing to a String cannot fail");
        names.push(name.to_owned());
        rest = after;
    }
    (out + rest, names)
}

fn key_table(name: &str) -> String {
    let tables = tables();
    let found = tables.iter().find(|(table, _)| table == name);
    let (_, keys) = found
        .unwrap_or_else(|| panic!("docs/configuration.md has a marker for unknown table `{name}`"));
    let mut text =
        "| Key | Type | Default | `activemq` preset | Spring Boot, ActiveMQ | Description |\n"
            .to_owned();
    text.push_str("| --- | --- | --- | --- | --- | --- |\n");

    // `[listeners.ID]` ends with the keys of its container, which are documented there.
    for key in keys
        .iter()
        .filter(|key| name != "listeners" || !key.is_inherited)
    {
        let default = if key.is_required() {
            "required".to_owned()
        } else {
            code(key.default)
        };
        text.push_str(&row(&[
            code(Some(key.name)),
            kind(key.kind),
            default,
            code(key.activemq),
            key.equivalent.unwrap_or_default().to_owned(),
            key.description.to_owned(),
        ]));
    }
    text
}

/// Renders a Markdown table of the keys whose defaults are changed by the `activemq` preset.
fn preset() -> String {
    let mut text = "| Key | Default | With the preset |\n| --- | --- | --- |\n".to_owned();
    for (table, keys) in tables() {
        let preset_keys = keys.iter().filter(|key| key.activemq.is_some());
        for key in preset_keys {
            let name = format!("{table}.{}", key.name).replacen("factories.", "factories.NAME.", 1);
            text.push_str(&row(&[
                code(Some(&name)),
                code(key.default),
                code(key.activemq),
            ]));
        }
    }
    text
}

fn row(cells: &[String]) -> String {
    let mut row = String::new();
    for cell in cells {
        let cell = cell.replace('|', "\\|");
        row.push_str("| ");
        row.push_str(&cell);
        row.push_str(if cell.is_empty() { "" } else { " " });
    }
    row + "|\n"
}

fn code(text: Option<&str>) -> String {
    text.map_or_default(|text| format!("`{text}`"))
}

fn kind(kind: KeyKind) -> String {
    match kind {
        KeyKind::Text(_) => "string".to_owned(),
        KeyKind::Boolean => "boolean".to_owned(),
        KeyKind::Integer { min, max } if max < i64::from(u16::MAX) => {
            format!("integer, {min} to {max}")
        }
        KeyKind::Integer { min, .. } => format!("integer, at least {min}"),
        KeyKind::Factor => "number, at least 1".to_owned(),
        KeyKind::Duration { may_be_zero: true } => "duration".to_owned(),
        KeyKind::Duration { may_be_zero: false } => "positive duration".to_owned(),
        KeyKind::DurationOrMilliseconds { .. } => "duration or milliseconds".to_owned(),
        KeyKind::Size {
            min,
            max: Some(max),
        } => {
            format!("size, `\"{}\"` to `\"{}\"`", size(min), size(max))
        }
        KeyKind::Size { min, max: None } if min > 1 => {
            format!("size, at least `\"{}\"`", size(min))
        }
        KeyKind::Size { .. } => "size".to_owned(),
        KeyKind::OneOf(words) => {
            let words: Vec<_> = words.iter().map(|word| format!("`\"{word}\"`")).collect();
            words.join(", ")
        }
        KeyKind::Concurrency => "worker range".to_owned(),
        KeyKind::Name(component) => format!("name of {component}"),
        KeyKind::Map => "table".to_owned(),
        KeyKind::List(_) => "list of strings".to_owned(),
        KeyKind::Tables(_) => "named tables".to_owned(),
        KeyKind::Table(_) => "table".to_owned(),
    }
}
