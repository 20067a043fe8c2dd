//! Settings of Spring and ActiveMQ that Corriere does not need, and what to use instead.

/// Returns the advice for the unknown key at `path`, if it is the name of such a setting.
pub(crate) fn advice(path: &[&str]) -> Option<&'static str> {
    Some(match path {
        ["broker", "persistent"] => "set `broker.data_directory` to store messages",
        ["broker", "store", key] => match *key {
            "directory" => "use `broker.data_directory`",
            "sync_on_write" => "use `broker.sync_on_write`",
            "use_nio" => "remove it, because the store always uses positional I/O",
            "persistent_index" => "remove it, because the index is always written at checkpoints",
            "max_checkpoint_message_add_size" => {
                "remove it, because transactions of any size are written incrementally"
            }
            "index_bin_size" | "index_key_size" | "index_page_size" => {
                "remove it, because the index has a fixed layout"
            }
            _ => return None,
        },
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
        _ => return None,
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
            ("broker.store.sync_on_write", "use `broker.sync_on_write`"),
            ("broker.store.use_nio", "remove it, because"),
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
