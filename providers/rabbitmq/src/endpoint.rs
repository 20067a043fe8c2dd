//! Parses broker URLs and opens AMQP connections.

use std::fmt::Display;
use std::io;
use std::sync::Once;
use std::time::Duration;

use corriere_core::provider::{ConnectOptions, ProviderError};
use corriere_core::user_info::redact_user_info;
use corriere_provider_kit::split_options;
use lapin::tcp::RustlsConnector;
use lapin::types::is_sendable_short_string;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};
use percent_encoding::percent_decode_str;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::OnceCell;

use crate::declarations::{self, Declaration};
use crate::error;

pub(crate) const SCHEME: &str = "rabbitmq";
pub(crate) const TLS_SCHEME: &str = "rabbitmq+ssl";

/// The time limit for the TCP, TLS and AMQP handshakes together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// RabbitMQ's default `consumer_timeout`.
const DEFAULT_CONSUMER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The URL options that only tune RabbitMQ's own clients or pika.
const TUNING_OPTIONS: [&str; 9] = [
    "blocked_connection_timeout",
    "channel_max",
    "connection_attempts",
    "connection_timeout",
    "frame_max",
    "locale",
    "retry_delay",
    "socket_timeout",
    "stack_timeout",
];

/// Readiness trusts an open connection. With RabbitMQ's own default, a silent one would stay open
/// for two minutes.
const DEFAULT_HEARTBEAT_SECONDS: u16 = 10;

/// The address of a virtual host on a RabbitMQ node.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) url: String,
    uri: AMQPUri,
    /// The server's `consumer_timeout`, which a client cannot query.
    pub(crate) consumer_timeout: Duration,
    /// The `delivery-limit` of the server's policies, which a client cannot query.
    pub(crate) delivery_limit: Option<u32>,
    /// Whether a send to a topic or an exchange fails if no queue is bound for it.
    pub(crate) is_mandatory: bool,
    /// The start of the names of the queues for subscriptions and client ids.
    pub(crate) queue_prefix: String,
    pub(crate) exchanges: Vec<Declaration>,
    pub(crate) queues: Vec<Declaration>,
    ignored_options: Vec<String>,
}

impl Endpoint {
    pub(crate) fn virtual_host(&self) -> &str {
        &self.uri.vhost
    }

    /// Parses the part of a URL after `scheme`, such as `//mq.example:5672/shop`.
    pub(crate) fn parse(scheme: &str, address: &str) -> Result<Self, ProviderError> {
        let address = address.trim_start_matches("//");
        let (address, options) = split_options(address);
        let url = format!("{scheme}://{address}");
        let Some(uri) = parse_uri(scheme, address) else {
            return Err(ProviderError::Address {
                url: redact_user_info(&url).unwrap_or(url),
                expected: "rabbitmq[+ssl]://HOST[:PORT][/VHOST]",
            });
        };

        let mut endpoint = Self {
            url,
            uri,
            consumer_timeout: DEFAULT_CONSUMER_TIMEOUT,
            delivery_limit: None,
            is_mandatory: false,
            queue_prefix: "corriere".to_owned(),
            exchanges: Vec::new(),
            queues: Vec::new(),
            ignored_options: Vec::new(),
        };
        for (name, value) in options {
            if let Err(expected) = endpoint.set(name.trim_start_matches("rabbitmq."), value) {
                return Err(ProviderError::Address {
                    url: format!("{}?{name}=…", endpoint.url),
                    expected,
                });
            }
        }
        Ok(endpoint)
    }

    /// Applies a URL option. The error says what was expected.
    fn set(&mut self, option: &str, value: String) -> Result<(), &'static str> {
        match option {
            "consumerTimeout" => {
                let Ok(millis @ 1..) = value.parse::<u64>() else {
                    return Err("rabbitmq.consumerTimeout=MILLISECONDS");
                };
                self.consumer_timeout = Duration::from_millis(millis);
            }
            "deliveryLimit" => {
                self.delivery_limit = Some(
                    value
                        .parse()
                        .map_err(|_| "rabbitmq.deliveryLimit=RETURNS")?,
                );
            }
            "auth_mechanism" => {
                let mechanism = value
                    .parse()
                    .map_err(|_| "auth_mechanism=external, plain or amqplain")?;
                self.uri.query.auth_mechanism = Some(mechanism);
            }
            "heartbeat" => {
                self.uri.query.heartbeat = Some(value.parse().map_err(|_| "heartbeat=SECONDS")?);
            }
            "mandatory" => self.is_mandatory = value.parse().map_err(|_| "true or false")?,
            "queuePrefix" => self.queue_prefix = value,
            "exchanges" => self.exchanges = declarations::parse(&value)?,
            "queues" => self.queues = declarations::parse(&value)?,
            // The provider always verifies the server.
            "verify" if value == "verify_peer" => {}
            _ if TUNING_OPTIONS.contains(&option) => self.ignored_options.push(option.to_owned()),
            _ => {
                return Err(
                    "rabbitmq.consumerTimeout, rabbitmq.deliveryLimit, rabbitmq.heartbeat, rabbitmq.mandatory or \
                     rabbitmq.queuePrefix",
                );
            }
        }
        Ok(())
    }

    /// Opens a connection. `role` is part of the connection name that RabbitMQ's management tools
    /// show.
    pub(crate) async fn open(
        &self,
        options: &ConnectOptions,
        role: &str,
    ) -> Result<Connection, ProviderError> {
        static WARNING: Once = Once::new();
        if !self.ignored_options.is_empty() {
            let options = self.ignored_options.join(", ");
            WARNING.call_once(|| {
                tracing::warn!(
                    url = self.url,
                    options,
                    "ignoring URL options that tune other clients"
                );
            });
        }

        let options = ConnectOptions {
            password: options.current_password().await?,
            ..options.clone()
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.handshake(&options, role))).await
        {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(error)) => match error::convert(&error) {
                denied @ ProviderError::Security { .. } => Err(denied),
                _ => Err(self.unreachable(error)),
            },
            Err(_) => Err(self.unreachable(format!("no response within {CONNECT_TIMEOUT:?}"))),
        }
    }

    async fn handshake(&self, options: &ConnectOptions, role: &str) -> lapin::Result<Connection> {
        let mut uri = self.uri.clone();
        if let Some(user) = &options.user {
            uri.authority.userinfo.username = user.to_string();
        }
        if let Some(password) = &options.password {
            uri.authority.userinfo.password = password.0.to_string();
        }

        // The default connector of `lapin` would trust the system's CAs in addition to `tls.ca`.
        let tls = match uri.scheme {
            AMQPScheme::AMQPS => Some(RustlsConnector::from(
                corriere_tls::client_config(options.tls.clone()).await?,
            )),
            AMQPScheme::AMQP => None,
        };
        let name = format!(
            "Corriere {role} {}",
            options
                .client_id
                .as_deref()
                .unwrap_or(options.connection.as_str())
        );
        let tokio = io_runtime().await?;
        let runtime = {
            let _guard = tokio.enter();
            lapin::runtime::default_runtime()?
        };
        Connection::connector(
            uri,
            runtime,
            async move |uri, runtime| {
                let open = async {
                    let address =
                        runtime.to_socket_addrs((uri.authority.host.clone(), uri.authority.port));
                    let stream = AsyncTcpStream::connect(&runtime, address).await?;
                    match &tls {
                        Some(tls) => stream.into_rustls(tls, &uri.authority.host).await,
                        None => Ok(stream),
                    }
                };
                // This closure runs on a thread of `lapin`, which the caller's timeout does not
                // interrupt.
                let open = {
                    let _guard = tokio.enter();
                    tokio::time::timeout(CONNECT_TIMEOUT, open)
                };
                Ok(open.await.map_err(io::Error::from)??)
            },
            ConnectionProperties::default().with_connection_name(name.into()),
        )
        .await
    }

    fn unreachable(&self, reason: impl Display) -> ProviderError {
        ProviderError::Unreachable {
            url: self.url.clone(),
            reason: reason.to_string(),
        }
    }
}

/// Returns the runtime for the sockets and heartbeats of all connections. On the application's
/// runtime, a handler that blocks its thread would lose its connection, and then run again.
async fn io_runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: OnceCell<Runtime> = OnceCell::const_new();
    let start = || async {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("corriere-rabbitmq")
            .enable_all()
            .build()
    };
    RUNTIME.get_or_try_init(start).await
}

fn parse_uri(scheme: &str, address: &str) -> Option<AMQPUri> {
    let (authority, vhost) = address.split_once('/').unwrap_or((address, ""));
    if authority.is_empty() || authority.contains(['@', ',']) {
        return None;
    }
    let scheme = if scheme == TLS_SCHEME {
        "amqps"
    } else {
        "amqp"
    };
    let mut uri: AMQPUri = format!("{scheme}://{authority}").parse().ok()?;
    uri.vhost = if vhost.is_empty() {
        "/".to_owned()
    } else {
        percent_decode_str(vhost).decode_utf8().ok()?.into_owned()
    };
    uri.query.heartbeat = Some(DEFAULT_HEARTBEAT_SECONDS);
    is_sendable_short_string(&uri.vhost).then_some(uri)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_and_virtual_host_have_defaults() {
        for (scheme, address, expected) in [
            (SCHEME, "//mq", ("mq", 5672, "/")),
            (TLS_SCHEME, "10.0.0.1/", ("10.0.0.1", 5671, "/")),
            (SCHEME, "[::1]:7/a%2Fb", ("::1", 7, "a/b")),
        ] {
            let uri = Endpoint::parse(scheme, address).unwrap().uri;
            assert_eq!(
                (&*uri.authority.host, uri.authority.port, &*uri.vhost),
                expected
            );
        }
    }

    #[test]
    fn invalid_address_is_rejected_without_revealing_credentials() {
        for address in [
            "",
            "a,b",
            "mq:port",
            "user:secret@mq",
            &format!("mq/{}", "v".repeat(256)),
        ] {
            let error = Endpoint::parse(SCHEME, address).unwrap_err().to_string();
            assert!(
                error.starts_with("invalid broker URL") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
