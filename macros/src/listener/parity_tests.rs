//! Tests that the `#[jms_listener]` attribute and the `[listeners.ID]` configuration table accept
//! the same values and report the same errors.

use std::fmt::{Debug, Display};

use corriere_config::schema::{self, KeyKind};
use corriere_config::{AckMode as ContainerAcknowledge, Concurrency as ContainerConcurrency};
use darling::FromMeta;

use super::ack_mode::AckMode;
use super::arguments::KEYS;
use super::concurrency::Concurrency;

/// Parses `text` with the attribute parser and the configuration parser, and formats both results.
fn parse_both<Ours: FromMeta, Theirs>(
    text: &str,
    ours: fn(Ours) -> String,
) -> [Result<String, String>; 2]
where
    Theirs: std::str::FromStr<Err: Display> + Display,
{
    [
        Ours::from_string(text)
            .map(ours)
            .map_err(|error| error.to_string()),
        text.parse::<Theirs>()
            .map(|theirs| theirs.to_string())
            .map_err(|error| error.to_string()),
    ]
}

fn check<Ours: FromMeta, Theirs>(accepted: &[&str], rejected: &[&str], ours: fn(Ours) -> String)
where
    Theirs: std::str::FromStr<Err: Display> + Display + Debug,
{
    for (texts, is_accepted) in [(accepted, true), (rejected, false)] {
        for text in texts {
            let [attribute, configuration] = parse_both::<Ours, Theirs>(text, ours);
            assert_eq!(attribute, configuration, "{text:?}");
            assert_eq!(attribute.is_ok(), is_accepted, "{text:?}: {attribute:?}");
        }
    }
}

#[test]
fn concurrency_is_parsed_identically_in_the_macro_attribute_and_the_configuration() {
    check::<Concurrency, ContainerConcurrency>(
        &["1", "8", "2-8", "3-3", "007", "1-18446744073709551615"],
        &[
            "",
            "-",
            "5-",
            "-5",
            "a",
            "1-2-3",
            "+2",
            " 2",
            "2 - 4",
            "0",
            "0-3",
            "0-0",
            "5-3",
            "1.5",
            "1_000",
            "٣",
            "18446744073709551616",
            "1–2",
        ],
        |ours| format!("{}-{}", ours.lower, ours.upper),
    );
}

#[test]
fn ack_mode_is_parsed_identically_in_the_macro_attribute_and_the_configuration() {
    check::<AckMode, ContainerAcknowledge>(
        &[
            "auto",
            "client",
            "dups_ok",
            "individual",
            "transacted",
            "manual",
        ],
        &[
            "", "Auto", "AUTO", " auto", "dupsok", "dups-ok", "session", "none",
        ],
        |ours| match ours {
            AckMode::DupsOk => "dups_ok".to_owned(),
            other => format!("{other:?}").to_lowercase(),
        },
    );
}

#[test]
fn attribute_accepts_the_same_keys_as_the_listeners_table() {
    let mut configured = vec!["id".to_owned()];
    for key in schema::table("listeners").unwrap().keys {
        match key.kind {
            KeyKind::Table(keys) => {
                configured.extend(
                    keys.iter()
                        .map(|inner| format!("{}.{}", key.name, inner.name)),
                );
            }
            _ => configured.push(key.name.to_owned()),
        }
    }

    // The attribute derives this key from the type of a `send_to` constant.
    configured.retain(|key| key != "reply.topic");
    configured.sort();
    let mut accepted = KEYS.to_vec();
    accepted.sort_unstable();
    assert_eq!(
        accepted, configured,
        "update `KEYS` in macros/src/listener/arguments.rs"
    );
}
