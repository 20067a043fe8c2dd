//! Parses `tcp:` and `ssl:` broker URLs.

use std::fmt;

use corriere_core::provider::ProviderError;
use corriere_core::user_info::redact_user_info;

/// Host and port of a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) scheme: &'static str,
    pub(super) host: String,
    pub(super) port: u16,
}

impl Address {
    /// Parses the part of a URL after `scheme`, such as `//broker.example:61616`. The slashes are
    /// optional.
    pub(super) fn parse(scheme: &'static str, text: &str) -> Result<Self, ProviderError> {
        let text = text.strip_prefix("//").unwrap_or(text);
        let authority = text.strip_suffix('/').unwrap_or(text);
        let parts = authority.rsplit_once(':').and_then(|(host, port)| {
            let bare = host
                .strip_prefix('[')
                .and_then(|rest| rest.strip_suffix(']'));
            // IPv6 addresses need brackets, or their last group would be parsed as the port.
            let host =
                bare.or_else(|| Some(host).filter(|host| !host.contains([':', '/', '@'])))?;
            let port = port.parse().ok().filter(|port| *port > 0)?;
            Some(Self {
                scheme,
                host: host.to_owned(),
                port,
            })
            .filter(|address| !address.host.is_empty())
        });
        parts.ok_or_else(|| {
            let url = format!("{scheme}://{text}");
            let expected = if scheme.ends_with("ssl") {
                "ssl://HOST:PORT"
            } else {
                "tcp://HOST:PORT"
            };
            ProviderError::Address {
                url: redact_user_info(&url).unwrap_or(url),
                expected,
            }
        })
    }

    pub(super) fn is_tls(&self) -> bool {
        self.scheme.ends_with("ssl")
    }

    /// Builds a [`ProviderError::Unreachable`] for this address.
    pub(super) fn unreachable(&self, reason: impl fmt::Display) -> ProviderError {
        ProviderError::Unreachable {
            url: self.to_string(),
            reason: reason.to_string(),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "{}://[{}]:{}", self.scheme, self.host, self.port)
        } else {
            write!(f, "{}://{}:{}", self.scheme, self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::provider::provider_for;

    use super::*;

    #[test]
    fn parses_host_and_port() {
        for (text, host, port) in [
            ("//localhost:61616", "localhost", 61_616),
            ("//127.0.0.1:1/", "127.0.0.1", 1),
            ("//[::1]:5", "::1", 5),
            ("localhost:5", "localhost", 5),
        ] {
            let address = Address::parse("tcp", text).unwrap();
            assert_eq!((address.host.as_str(), address.port), (host, port));
            assert_eq!(
                address.to_string(),
                format!("tcp://{}", text.trim_matches('/'))
            );
        }
    }

    #[test]
    fn invalid_address_error_shows_the_expected_url_format() {
        for text in [
            "",
            "//",
            "//localhost",
            "//localhost:",
            "//:1",
            "//a:0",
            "//a:65536",
            "//::1:5",
            "//a/b:1",
        ] {
            let error = Address::parse("tcp", text).unwrap_err().to_string();
            let url = text.trim_start_matches('/');
            assert_eq!(
                error,
                format!("invalid broker URL `tcp://{url}`: expected `tcp://HOST:PORT`")
            );
        }
    }

    #[test]
    fn missing_port_is_an_address_error() {
        let error = provider_for("tcp", "//127.0.0.1").unwrap_err();
        assert!(
            matches!(&error, ProviderError::Address { url, .. } if url == "tcp://127.0.0.1"),
            "{error}"
        );
    }

    #[test]
    fn credentials_in_a_url_are_rejected_without_being_revealed() {
        for text in ["//u:geheim@h:1", "//geheim@h:1", "//geheim@h"] {
            let error = Address::parse("tcp", text).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("geheim"), "{error}");
        }
    }
}
