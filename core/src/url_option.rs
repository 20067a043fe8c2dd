//! Parses the `name=value` query options of connection and acceptor URLs.

use std::borrow::Cow;
use std::time::Duration;

use easy_ext::ext;
use percent_encoding::percent_decode_str;
use thiserror::Error;

use crate::nearest::{did_you_mean, nearest};

/// An option in a URL's query string that is applied to a configuration value of type `T`.
#[derive(Debug)]
pub struct UrlOption<T> {
    /// The option name.
    pub name: &'static str,
    /// Parses and applies a value. On failure, returns a description of the valid values.
    pub set: fn(&mut T, &str) -> Result<(), &'static str>,
}

/// An error in a URL option. The reported URL omits the query, which may contain secrets.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum UrlOptionError {
    /// An option is not recognised.
    #[error("`{url}`: unknown option `{option}`{}", advice(.url, .option, *.nearest))]
    #[non_exhaustive]
    Unknown {
        /// The URL, without its options.
        url: String,
        /// The option name.
        option: String,
        /// The most similar valid option name, if any.
        nearest: Option<&'static str>,
    },
    /// An option appears more than once.
    #[error("`{url}`: duplicate option `{option}`")]
    #[non_exhaustive]
    Duplicate {
        /// The URL, without its options.
        url: String,
        /// The option name.
        option: &'static str,
    },
    /// An option has an invalid or unsupported value.
    #[error("`{url}`: option `{option}` is `{value}`; expected {expected}")]
    #[non_exhaustive]
    Value {
        /// The URL, without its options.
        url: String,
        /// The option name.
        option: &'static str,
        /// The rejected value, or `***` for a secret.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
}

/// Says what to write instead of an unknown option. In ActiveMQ, the options of a `vm:` URL create
/// and configure the broker.
fn advice(url: &str, option: &str, nearest: Option<&str>) -> String {
    if !url.starts_with("vm:") {
        return did_you_mean(nearest.as_ref());
    }

    let advice = match option {
        "broker.persistent" => {
            "remove it, and set `persistent = false` or `data_directory` under `[broker]`"
        }
        "brokerConfig" => "remove it, and translate the file with `corriere migrate`",
        "create" | "waitForStart" => "remove it, because `[broker]` starts the embedded broker",
        "async" | "marshal" | "broker.useJmx" | "broker.useShutdownHook" => {
            "remove it, because it applies only to Java"
        }
        _ if option.starts_with("broker.") => "configure the embedded broker under `[broker]`",
        _ => return did_you_mean(nearest.as_ref()),
    };
    format!("; {advice}")
}

/// The methods of [`UrlOptionError`] that only Corriere's own crates call.
#[ext(UrlOptionErrorInternals)]
#[doc(hidden)]
pub impl UrlOptionError {
    fn value(url: String, option: &'static str, value: String, expected: &'static str) -> Self {
        Self::Value {
            url,
            option,
            value,
            expected,
        }
    }
}

/// Percent-decodes the options in `query` and applies them to `target`.
///
/// `url` is used only in error messages. `secrets` lists the options whose values must be redacted.
///
/// # Errors
/// Fails at the first unknown, duplicate or invalid option. Earlier options remain applied.
pub fn read_options<T>(
    url: &str,
    query: &str,
    known: &[UrlOption<T>],
    secrets: &[&str],
    target: &mut T,
) -> Result<(), UrlOptionError> {
    let mut seen = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let Some(option) = known.iter().find(|option| option.name == name) else {
            let url = url.to_owned();
            let option = name.to_owned();
            let nearest = nearest(name, known.iter().map(|option| option.name));
            return Err(UrlOptionError::Unknown {
                url,
                option,
                nearest,
            });
        };

        let reject = |value: &str, expected| UrlOptionError::Value {
            url: url.to_owned(),
            option: option.name,
            value: if secrets.contains(&option.name) {
                "***".to_owned()
            } else {
                value.to_owned()
            },
            expected,
        };
        let decoded = decode(value)
            .ok_or_else(|| reject(value, "UTF-8 text, with a literal `%` escaped as `%25`"))?;
        (option.set)(target, &decoded).map_err(|expected| reject(&decoded, expected))?;

        if seen.contains(&option.name) {
            return Err(UrlOptionError::Duplicate {
                url: url.to_owned(),
                option: option.name,
            });
        }
        seen.push(option.name);
    }

    Ok(())
}

/// Parses a duration in milliseconds.
///
/// # Errors
/// Returns a description of the valid values.
pub fn milliseconds(value: &str) -> Result<Duration, &'static str> {
    value
        .parse()
        .map(Duration::from_millis)
        .map_err(|_| "a number of milliseconds")
}

/// Parses `true` or `false`.
///
/// # Errors
/// Returns a description of the valid values.
pub fn flag(value: &str) -> Result<bool, &'static str> {
    value.parse().map_err(|_| "`true` or `false`")
}

/// Percent-decodes `value`. Returns `None` if an escape is malformed, because lenient decoding
/// could silently alter a password.
fn decode(value: &str) -> Option<Cow<'_, str>> {
    let is_escape =
        |rest: &str| rest.len() >= 2 && rest.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
    value
        .split('%')
        .skip(1)
        .all(is_escape)
        .then(|| percent_decode_str(value).decode_utf8().ok())?
}
