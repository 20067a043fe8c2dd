//! Settings of Spring and ActiveMQ that Corriere does not need, and what to use instead.

use crate::external;

/// Returns the advice for the unknown key at `path`, if it is the name of such a setting.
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
        ["templates", _, "pub_sub_domain"] => "name the destination `topic://NAME`",
        ["templates", _, "qos_enabled" | "explicit_qos_enabled"] => {
            "remove it, because `delivery_mode`, `priority` and `time_to_live` always apply"
        }
        _ => return external::tables().find_map(|table| (table.advice)(path)),
    })
}

#[cfg(test)]
mod tests {
    use crate::Document;

    #[test]
    fn error_for_an_unsupported_key_says_what_to_use() {
        for (key, advice) in [
            ("listeners.on_order.transacted", "use `ack = \"transacted\"`"),
            ("listener_containers.default.poll", "use `prefetch = 0`"),
        ] {
            let variable = format!("CORRIERE__{}", key.replace('.', "__").to_uppercase());
            for document in [
                Document::from_text("config.toml", &format!("{key} = true")).unwrap(),
                Document::new().with_environment([(variable, "true")]),
            ] {
                let error = document.read(&["on_order"]).unwrap_err().to_string();
                assert!(error.contains(&format!("is not supported; {advice}")), "{error}");
            }
        }
    }
}
