//! Advice for the error message about an unknown key.
//!
//! The key may be a Spring or ActiveMQ setting that Corriere does not need. It may also be a table
//! whose Cargo feature is disabled in this build.

use corriere_core::cargo_feature;

use crate::schema::{self, Shape};

/// A function that gives advice about the unknown keys of an external table.
///
/// The function takes the path of an unknown key, and returns what to use instead. Register a
/// `KeyAdvice` with `inventory::submit!`.
#[derive(Debug)]
pub struct KeyAdvice(pub fn(&[&str]) -> Option<&'static str>);

inventory::collect!(KeyAdvice);

/// Says which Cargo feature to enable, if `path` is a table of Corriere that the program was built
/// without.
pub(crate) fn missing_feature(path: &[&str]) -> Option<String> {
    let is_missing = path == ["broker"] && schema::table("broker").is_none();
    is_missing.then(|| {
        format!(
            "the embedded broker {}",
            cargo_feature::required("embedded")
        )
    })
}

/// Returns advice for a key that is inside the wrong table, if `name` is the name of a top-level
/// table. In TOML, a line such as `broker.data_directory = "data"` becomes part of the table above
/// it.
#[must_use]
pub fn misplaced_table(name: &str) -> Option<String> {
    let header = match schema::table(name)?.shape {
        Shape::Single => format!("[{name}]"),
        Shape::Named | Shape::Open => format!("[{name}.NAME]"),
    };
    Some(format!(
        "`{name}` is a table of its own, but here it is inside the table above it; write its keys under `{header}`, \
         or move the line to the top of the file"
    ))
}

/// Returns advice for the unknown key at `path`, if the key is a Spring or ActiveMQ setting that
/// Corriere does not need.
pub(crate) fn advice(path: &[&str]) -> Option<&'static str> {
    Some(match path {
        ["listeners" | "listener_containers", _, key] => match *key {
            "transacted" | "session_transacted" => "use `ack = \"transacted\"`",
            "poll" => "use `prefetch = 0`",
            "acknowledge_mode" => "use `ack`",
            "min_concurrency" | "max_concurrency" => "use `concurrency`, such as \"2-8\"",
            "cache_level" => "remove it, because a worker always keeps its session and consumer",
            "pub_sub_domain" => "give the listener a `topic` instead of a `queue`",
            _ => return None,
        },
        ["spring"] => "use `[connection_factories.NAME]`, `[templates.NAME]` or `[listeners.NAME]`",
        [
            "connection_factories",
            _,
            "broker_url" | "broker-url" | "brokerURL",
        ] => "use `url`",
        [
            "connection_factories",
            _,
            "username" | "user_name" | "userName",
        ] => "use `user`",
        ["data_sources", _, "username" | "user" | "password"] => {
            "put the user and password in `url`"
        }
        ["templates", _, "pub_sub_domain"] => "name the destination `topic://NAME`",
        ["templates", _, "qos_enabled" | "explicit_qos_enabled"] => {
            "remove it, because `delivery_mode`, `priority` and `time_to_live` always apply"
        }
        _ => return inventory::iter::<KeyAdvice>().find_map(|advice| advice.0(path)),
    })
}

#[cfg(test)]
mod tests {
    use crate::Document;
    use crate::internal::DocumentInternals;

    /// The `[broker]` table is unknown here, because the crate that declares it is not linked into
    /// this test.
    #[test]
    fn error_for_a_table_whose_crate_is_missing_has_the_line_for_the_manifest() {
        for document in [
            Document::from_text("config.toml", "broker.data_directory = 'data'").unwrap(),
            Document::new().with_environment([("CORRIERE__BROKER__DATA_DIRECTORY", "data")]),
        ] {
            let error = document.read(&[]).unwrap_err().to_string();
            assert!(
                error.contains("Cargo.toml") && error.contains(r#"features = ["embedded"]"#),
                "{error}"
            );
        }
    }

    #[test]
    fn error_for_an_unsupported_key_says_what_to_use() {
        for (key, advice) in [
            (
                "listeners.on_order.transacted",
                "use `ack = \"transacted\"`",
            ),
            ("listener_containers.default.poll", "use `prefetch = 0`"),
        ] {
            let variable = format!("CORRIERE__{}", key.replace('.', "__").to_uppercase());
            for document in [
                Document::from_text("config.toml", &format!("{key} = true")).unwrap(),
                Document::new().with_environment([(variable, "true")]),
            ] {
                let error = document.read(&["on_order"]).unwrap_err().to_string();
                assert!(
                    error.contains(&format!("is not supported; {advice}")),
                    "{error}"
                );
            }
        }
    }
}
