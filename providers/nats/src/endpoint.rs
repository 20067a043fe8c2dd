//! Parses broker URLs.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_nats::ServerAddr;
use corriere_core::provider::ProviderError;
use corriere_core::user_info::redact_user_info;
use corriere_provider_kit::split_options;
use parking_lot::Mutex;

use crate::names::{Subjects, is_name};

pub(crate) const SCHEME: &str = "nats";
pub(crate) const TLS_SCHEME: &str = "nats+ssl";

/// The server's default for `max_payload`.
const DEFAULT_MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// The `max_payload` that each URL's server has announced most recently.
static MAX_PAYLOADS: Mutex<Vec<(String, usize)>> = Mutex::new(Vec::new());

/// The servers of a cluster, and the `nats.*` options.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    /// The URL without its options.
    url: String,
    pub(crate) servers: Vec<ServerAddr>,
    pub(crate) uses_tls: bool,
    pub(crate) subjects: Subjects,
    /// The JetStream domain, or `None` for that of the server that the client connects to.
    pub(crate) domain: Option<String>,
    /// The file with the user's JWT and key.
    pub(crate) credentials: Option<PathBuf>,
    /// The number of replicas of a new stream. `None` selects three in a cluster.
    pub(crate) replicas: Option<usize>,
    /// The time after which a new consumer redelivers the messages of a process that has crashed.
    pub(crate) ack_wait: Duration,
    /// Whether a connection has learned that the user may not publish to its own inbox. The server
    /// logs each attempt, and every readiness check opens a connection.
    pub(crate) is_echo_denied: Arc<AtomicBool>,
}

impl Endpoint {
    /// Returns the limit that the last connection has learned, or else the server's default.
    pub(crate) fn last_max_payload(&self) -> usize {
        let limits = MAX_PAYLOADS.lock();
        limits
            .iter()
            .find(|(url, _)| *url == self.url)
            .map_or(DEFAULT_MAX_PAYLOAD_BYTES, |(_, bytes)| *bytes)
    }

    pub(crate) fn remember_max_payload(&self, bytes: usize) {
        let mut limits = MAX_PAYLOADS.lock();
        limits.retain(|(url, _)| *url != self.url);
        limits.push((self.url.clone(), bytes));
    }

    /// Parses the part of a URL after `scheme`, such as `//a:4222,b:4222?nats.replicas=5`.
    pub(crate) fn parse(scheme: &str, address: &str) -> Result<Self, ProviderError> {
        let (hosts, options) = split_options(address);
        let hosts = hosts.trim_matches('/');
        let url = format!("{scheme}://{hosts}");
        let Some(servers) = hosts
            .split(',')
            .map(parse_server)
            .collect::<Option<Vec<_>>>()
        else {
            return Err(ProviderError::Address {
                url: redact_user_info(&url).unwrap_or(url),
                expected: "nats[+ssl]://HOST[:PORT][,HOST[:PORT]...]",
            });
        };

        let mut endpoint = Self {
            url,
            servers,
            uses_tls: scheme == TLS_SCHEME,
            subjects: Subjects::default(),
            domain: None,
            credentials: None,
            replicas: None,
            ack_wait: Duration::from_secs(30),
            is_echo_denied: Arc::default(),
        };
        for (name, value) in options {
            if let Err(expected) = endpoint.set_option(&name, &value) {
                let reason = format!("expected {expected}");
                return Err(ProviderError::InvalidOption {
                    url: endpoint.url,
                    option: name,
                    reason,
                });
            }
        }
        Ok(endpoint)
    }

    /// Applies an option, or returns the expected form.
    fn set_option(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        match name {
            "nats.ackWait" => {
                let Ok(millis @ 1_000..=86_400_000) = value.parse::<u64>() else {
                    return Err("nats.ackWait=MILLISECONDS (1000 to 86400000)");
                };
                self.ack_wait = Duration::from_millis(millis);
            }
            "nats.credentials" => self.credentials = Some(value.into()),
            "nats.delayPrefix" => {
                self.subjects
                    .set_delay_prefix(value)
                    .ok_or("nats.delayPrefix=SUBJECT.")?;
            }
            "nats.domain" if is_name(value) => self.domain = Some(value.to_owned()),
            "nats.domain" => {
                return Err("nats.domain=NAME (without whitespace, dots or wildcards)");
            }
            "nats.inboxPrefix" => {
                self.subjects
                    .set_inbox_prefix(value)
                    .ok_or("nats.inboxPrefix=_INBOX_NAME or _INBOX.NAME")?;
            }
            "nats.replicas" => {
                let Ok(replicas @ 1..=5) = value.parse::<usize>() else {
                    return Err("nats.replicas=COUNT (1 to 5)");
                };
                self.replicas = Some(replicas);
            }
            "nats.topicPrefix" => {
                self.subjects
                    .set_topic_prefix(value)
                    .ok_or("nats.topicPrefix=[SUBJECT.]")?;
            }
            _ => {
                return Err(
                    "nats.ackWait, nats.credentials, nats.delayPrefix, nats.domain, nats.inboxPrefix, \
                     nats.replicas or nats.topicPrefix",
                );
            }
        }
        Ok(())
    }

    /// Returns the subject of an operation of the JetStream API, such as `STREAM.NAMES`.
    pub(crate) fn api_subject(&self, operation: &str) -> String {
        match &self.domain {
            Some(domain) => format!("$JS.{domain}.API.{operation}"),
            None => format!("$JS.API.{operation}"),
        }
    }

    pub(crate) fn unreachable(&self, reason: impl Display) -> ProviderError {
        ProviderError::Unreachable {
            url: self.url.clone(),
            reason: reason.to_string(),
        }
    }
}

fn parse_server(text: &str) -> Option<ServerAddr> {
    // Other NATS clients repeat the scheme for each server.
    let host = text.strip_prefix("nats://").unwrap_or(text);
    if host.is_empty() || host.contains(['@', '/', '#']) {
        return None;
    }
    host.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_lists_servers_with_a_default_port() {
        let endpoint = Endpoint::parse(SCHEME, "//a,[::1]:7,nats://c:8/").unwrap();
        let servers = Vec::from_iter(
            endpoint
                .servers
                .iter()
                .map(|server| (server.host(), server.port())),
        );
        assert_eq!(servers, [("a", 4222), ("::1", 7), ("c", 8)]);
    }

    #[test]
    fn invalid_url_is_rejected_without_revealing_credentials() {
        for (address, expected) in [
            ("", "HOST"),
            ("a:port", "HOST"),
            ("user:secret@a", "HOST"),
            ("a?nats.token=secret", "nats.credentials"),
            ("a?nats.replicas=0", "1 to 5"),
            ("a?nats.ackWait=30s", "MILLISECONDS"),
            ("a?nats.topicPrefix=x", "SUBJECT."),
            ("a?nats.delayPrefix=", "SUBJECT."),
            ("a?nats.domain=a.b", "NAME"),
            ("a?nats.inboxPrefix=shop", "_INBOX_NAME"),
        ] {
            let error = Endpoint::parse(SCHEME, address).unwrap_err().to_string();
            assert!(
                error.contains(expected) && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
