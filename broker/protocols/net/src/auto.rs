//! The `auto://` listener, which selects the protocol from the first bytes that a client sends.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_core::url_option::{UrlOption, milliseconds};
use corriere_socket::detect_protocol;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use crate::client::{Client, shutdown_requested};
use crate::protocol::{ListenOptions, Protocol};
use crate::stream::Stream;

/// The bytes that follow the length prefix of OpenWire's first frame.
const OPENWIRE_MAGIC: &[u8] = b"\x01ActiveMQ";
const OPENWIRE_PREFIX_BYTES: usize = 4 + OPENWIRE_MAGIC.len();
/// Maximum number of bytes of an HTTP request to search for a WebSocket `Upgrade` header.
const MAX_PREFIX_BYTES: usize = 16 * 1024;
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The dyn-compatible subset of [`Protocol`].
pub(crate) trait Handler: Send + Sync {
    fn name(&self) -> &'static str;
    #[cfg(feature = "websocket")]
    fn subprotocols(&self) -> &'static [&'static str];
    #[cfg(feature = "websocket")]
    fn first_message(&self) -> fn(&[u8]) -> crate::WebSocketMessage;
    fn serve_boxed(self: Arc<Self>, stream: Stream, client: Arc<Client>) -> Task;
    fn reject_boxed(self: Arc<Self>, stream: Stream, reason: String) -> Task;
}

impl<P: Protocol> Handler for P {
    fn name(&self) -> &'static str {
        P::NAME
    }

    #[cfg(feature = "websocket")]
    fn subprotocols(&self) -> &'static [&'static str] {
        P::SUBPROTOCOLS
    }

    #[cfg(feature = "websocket")]
    fn first_message(&self) -> fn(&[u8]) -> crate::WebSocketMessage {
        P::first_websocket_message
    }

    fn serve_boxed(self: Arc<Self>, stream: Stream, client: Arc<Client>) -> Task {
        self.serve(stream, client)
    }

    fn reject_boxed(self: Arc<Self>, stream: Stream, reason: String) -> Task {
        self.reject(stream, reason)
    }
}

#[derive(Debug)]
pub(crate) struct AutoOptions {
    detection_timeout: Duration,
    /// The names of the enabled protocols, or `None` if all protocols are enabled.
    pub(crate) protocols: Option<Vec<String>>,
}

impl Default for AutoOptions {
    fn default() -> Self {
        Self {
            detection_timeout: Duration::from_secs(30),
            protocols: None,
        }
    }
}

pub(crate) struct Auto {
    pub(crate) handlers: Vec<Arc<dyn Handler>>,
    pub(crate) options: AutoOptions,
}

impl Auto {
    /// Detects the client's protocol and returns its handler. The bytes read are pushed back onto
    /// `stream`. Returns `None` if the client disconnects first, as health checks do.
    async fn select(&self, stream: &mut Stream) -> Result<Option<Arc<dyn Handler>>, String> {
        let mut prefix = Vec::with_capacity(512);
        let name = loop {
            if !matches!(stream.read_buf(&mut prefix).await, Ok(1..)) {
                return Ok(None);
            }
            if let Some(name) = identify(&prefix) {
                break name;
            }
        };
        stream.unread(prefix);
        let handler = self.handlers.iter().find(|handler| handler.name() == name);
        handler.cloned().map(Some).ok_or_else(|| {
            let enabled: Vec<_> = self.handlers.iter().map(|handler| handler.name()).collect();
            format!(
                "the client uses {name}, but this listener accepts only {}",
                enabled.join(", ")
            )
        })
    }
}

#[async_trait]
impl Protocol for Auto {
    type Options = AutoOptions;

    const NAME: &'static str = "auto";
    const SCHEMES: &'static [&'static str] = &["auto", "auto+nio"];
    const TLS_SCHEMES: &'static [&'static str] = &["auto+ssl", "auto+nio+ssl"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<AutoOptions>>] = &[
        UrlOption {
            name: "protocolDetectionTimeOut",
            set: |options, value| {
                let limit = milliseconds(value).ok().filter(|limit| !limit.is_zero());
                options.protocol.detection_timeout =
                    limit.ok_or("a positive number of milliseconds")?;
                Ok(())
            },
        },
        UrlOption {
            name: "auto.protocols",
            set: |options, value| {
                // ActiveMQ refers to OpenWire as `default`.
                let names = value
                    .split(',')
                    .map(|name| if name == "default" { "openwire" } else { name });
                options.protocol.protocols = Some(names.map(str::to_owned).collect());
                Ok(())
            },
        },
    ];

    async fn serve(self: Arc<Self>, mut stream: Stream, client: Arc<Client>) {
        let (limit, mut stopping) = (self.options.detection_timeout, client.stopping());
        let selected = tokio::select! {
            selected = timeout(limit, self.select(&mut stream)) => selected,
            () = shutdown_requested(&mut stopping) => return,
        };
        match selected.unwrap_or_else(|_| Err(format!("no protocol was detected within {limit:?}")))
        {
            Ok(Some(handler)) => {
                client.set_protocol(handler.name());
                handler.serve_boxed(stream, client).await;
            }
            Ok(None) => {}
            Err(reason) => {
                tracing::warn!(peer = %client.address(), "connection rejected: {reason}");
                stream.close_with(format!("{reason}\n").as_bytes()).await;
            }
        }
    }

    async fn reject(self: Arc<Self>, mut stream: Stream, reason: String) {
        if let Ok(Ok(Some(handler))) = timeout(REJECTION_TIMEOUT, self.select(&mut stream)).await {
            handler.reject_boxed(stream, reason).await;
        }
    }
}

/// Identifies the protocol from a client's first bytes. Returns `None` if more bytes are needed.
fn identify(prefix: &[u8]) -> Option<&'static str> {
    if prefix.get(4..OPENWIRE_PREFIX_BYTES) == Some(OPENWIRE_MAGIC) {
        return Some("OpenWire");
    }
    let text = prefix.trim_ascii_start();
    match detect_protocol(text) {
        Some("HTTP") if text.starts_with(b"GET ") && prefix.len() < MAX_PREFIX_BYTES => {
            identify_get(text)
        }
        None => (prefix.len() >= OPENWIRE_PREFIX_BYTES).then_some("an unknown protocol"),
        name => name,
    }
}

fn identify_get(request: &[u8]) -> Option<&'static str> {
    let lines = request
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"));
    lines.map(<[u8]>::trim_ascii).find_map(|line| {
        let is_upgrade = line
            .split_at_checked("upgrade:".len())
            .is_some_and(|(name, value)| {
                name.eq_ignore_ascii_case(b"upgrade:")
                    && value.trim_ascii().eq_ignore_ascii_case(b"websocket")
            });
        if is_upgrade {
            Some("WebSocket")
        } else {
            line.is_empty().then_some("HTTP")
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_detection_never_guesses_wrong_on_incomplete_input() {
        for (bytes, expected) in [
            (&b"\0\0\x01\x0a\x01ActiveMQ\0"[..], "OpenWire"),
            (b"\nCONNECT\n\n\0", "STOMP"),
            (b"AMQP\x03\x01\0\0", "AMQP"),
            (
                b"GET / HTTP/1.1\r\nHost: h\r\nUPGRADE: WebSocket\r\n\r\n",
                "WebSocket",
            ),
            (
                b"GET / HTTP/1.1\r\nUpgrade: h2c\r\n\r\nUpgrade: websocket\r\n",
                "HTTP",
            ),
            (b"POST / HTTP/1.1\r\n", "HTTP"),
            (b"SSH-2.0-OpenSSH_9.2\r\n", "an unknown protocol"),
        ] {
            assert_eq!(identify(bytes), Some(expected));
            assert!(
                (0..bytes.len())
                    .filter_map(|end| identify(&bytes[..end]))
                    .all(|name| name == expected)
            );
        }
    }
}
