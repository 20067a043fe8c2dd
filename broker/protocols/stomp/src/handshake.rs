//! Handles `CONNECT`: negotiates the version and the heartbeats, and authenticates the client.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_net::driver::{IdleTimeout, Writer};
use corriere_broker_net::mapping::MappingError;
use corriere_broker_net::{BrokerContext, Client, Upstream};
use corriere_core::ConnectionId;
use corriere_core::provider::{ConnectOptions, DeliverySink, Password};
use tokio::time::timeout;

use crate::codec::{Encoder, Version};
use crate::error::{Error, Result};
use crate::input::Input;
use crate::options::{Heartbeat, StompOptions};

/// Performs the STOMP handshake: reads the `CONNECT` frame, connects to the broker and encodes the
/// `CONNECTED` reply. Returns the broker connection, or `None` if the client disconnects without
/// sending a frame.
pub(crate) async fn accept(
    broker: &BrokerContext,
    options: &StompOptions,
    client: &Client,
    input: &mut Input,
    writer: &mut Writer,
    encoder: &mut Encoder,
    sink: Arc<dyn DeliverySink>,
) -> Result<Option<Upstream>> {
    let limit = options.connect_timeout;
    let late = |_| Error::new(format!("no CONNECT frame was received within {limit:?}"));
    let Some(raw) = timeout(limit, input.first_frame()).await.map_err(late)?? else {
        return Ok(None);
    };
    let frame = raw.parse(Version::V1_0)?;
    if !matches!(frame.command, "CONNECT" | "STOMP") {
        return Err(Error::new(format!(
            "expected CONNECT, but received {}",
            frame.command
        )));
    }
    let offered = frame.get("accept-version").unwrap_or("1.0");
    let version = Version::ALL
        .into_iter()
        .find(|version| offered.split(',').any(|it| it.trim() == version.as_str()))
        .ok_or_else(|| Error {
            versions: Some("1.0,1.1,1.2"),
            ..MappingError::value("accept-version", offered, "1.0, 1.1 or 1.2").into()
        })?;
    let heartbeat = frame
        .parsed("heart-beat", Heartbeat::FORMAT)?
        .unwrap_or(options.default_heartbeat);

    // Several client libraries send empty headers if the application specifies no credentials.
    let header = |name| {
        frame
            .get(name)
            .filter(|value| !value.is_empty())
            .map(Arc::<str>::from)
    };
    let identity = ConnectOptions {
        client_id: header("client-id"),
        user: header("login"),
        password: header("passcode").map(Password),
        ..ConnectOptions::new(ConnectionId::unique())
    };
    let upstream = Upstream::open(client, &*broker.provider, identity, sink).await?;

    let milliseconds = |interval: Option<Duration>| interval.unwrap_or_default().as_millis();
    let Heartbeat {
        from_client,
        to_client,
    } = heartbeat;
    encoder
        .frame("CONNECTED")
        .header("version", version.as_str())
        .header("server", concat!("Corriere/", env!("CARGO_PKG_VERSION")))
        .header("session", upstream.id())
        .optional("response-id", frame.get("request-id"))
        .header(
            "heart-beat",
            format_args!("{},{}", milliseconds(to_client), milliseconds(from_client)),
        )
        .finish(b"");
    encoder.version = version;
    // Half of the interval leaves a margin for clients that allow no grace period.
    writer.set_heartbeat_interval(to_client.map(|interval| interval / 2));
    input.reader.set_idle_timeout(
        from_client.map(|it| IdleTimeout::Bytes(it.mul_f64(options.grace_multiplier))),
    );
    input.frames.max_frame_bytes = options.max_frame_bytes;
    Ok(Some(upstream))
}
