//! Dotted key paths in TOML syntax, such as `templates."order.template".priority`.

use config::{Map, Value, ValueKind};

/// Parses `text` as a dotted key path. Returns `None` if the path is invalid or is followed by
/// other text.
pub(super) fn parse(text: &str) -> Option<Vec<String>> {
    parse_prefix(text)
        .filter(|(_, after)| after.is_empty())
        .map(|(path, _)| path)
}

/// Parses the key path at the start of `text`. Also returns the remaining text, without leading
/// whitespace.
pub(super) fn parse_prefix(text: &str) -> Option<(Vec<String>, &str)> {
    let mut path = Vec::new();
    let mut rest = text.trim_start();

    loop {
        let (segment, after) = match rest.chars().next()? {
            quote @ ('"' | '\'') => rest[1..].split_once(quote)?,
            _ => {
                let end = rest
                    .find(|character: char| {
                        !(character.is_ascii_alphanumeric() || matches!(character, '_' | '-'))
                    })
                    .unwrap_or(rest.len());
                if end == 0 {
                    return None;
                }
                rest.split_at(end)
            }
        };
        path.push(segment.to_owned());

        rest = after.trim_start();
        match rest.strip_prefix('.') {
            Some(next) => rest = next.trim_start(),
            None => return Some((path, rest)),
        }
    }
}

/// Formats a path, quoting segments that contain special characters.
pub(super) fn format<S: AsRef<str>>(path: &[S]) -> String {
    let plain = |name: &str| {
        !name.is_empty()
            && name
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "_-".contains(character))
    };

    path.iter()
        .map(|name| match name.as_ref() {
            name if plain(name) => name.to_owned(),
            name if name.contains(['"', '\\']) && !name.contains('\'') => format!("'{name}'"),
            name => format!("\"{name}\""),
        })
        .collect::<Vec<_>>()
        .join(".")
}

/// Inserts a value at `path`, creating intermediate tables.
pub(super) fn put(table: &mut Map<String, Value>, path: &[&str], value: Value) {
    let Some((first, rest)) = path.split_first() else {
        return;
    };
    if rest.is_empty() {
        table.insert((*first).to_owned(), value);
        return;
    }

    let origin = value.origin().map(str::to_owned);
    let inner = table
        .entry((*first).to_owned())
        .or_insert_with(|| Value::new(origin.as_ref(), Map::<String, Value>::new()));
    if !matches!(inner.kind, ValueKind::Table(_)) {
        *inner = Value::new(origin.as_ref(), Map::<String, Value>::new());
    }

    if let ValueKind::Table(inner) = &mut inner.kind {
        put(inner, rest, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_path_segments_that_contain_dots_are_quoted() {
        for (text, names) in [
            ("broker.name", vec!["broker", "name"]),
            (
                "templates.\"order.template\".priority",
                vec!["templates", "order.template", "priority"],
            ),
            (" a . 'b c' ", vec!["a", "b c"]),
            ("a.\"\"", vec!["a", ""]),
        ] {
            assert_eq!(
                parse(text).as_deref(),
                Some(&names.iter().map(ToString::to_string).collect::<Vec<_>>()[..]),
                "{text}"
            );
        }

        for text in ["", ".", "a.", ".a", "a..b", "a b", "a.\"b", "a.\"b\"c", "ä"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert_eq!(
            format(&["templates", "order.template", "a-b_1"]),
            "templates.\"order.template\".a-b_1"
        );
    }
}
