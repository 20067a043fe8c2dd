//! Connection setup: TCP connect, wire format negotiation and `ConnectionInfo`.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::CapabilitiesInternals;
use corriere_core::provider::{
    Capabilities, Capability, ConnectOptions, DeliverySink, Event, ProviderError,
};
use corriere_socket::{ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::address::Address;
use super::connection::{FIRST_COMMAND_ID, TcpConnection};
use super::durable::subscription_request;
use super::error::{RequestContext, to_provider_error};
use super::io_task::Link;
use super::state::{Peer, capabilities};
use crate::codec::Structure;
use crate::codec::negotiation::WireFormatOptions;
use crate::codec::structures::{
    BrokerInfo, BrokerSubscriptionInfo, ConnectionId, ConnectionInfo, WireFormatInfo,
};
use crate::dialect::Dialect;
use crate::extensions;
use crate::link::{CommandReader, CommandWriter, LinkError, handshake};

/// Timeout for each step of connection setup.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The default for `jms.closeTimeout`, the same as in ActiveMQ's client.
const DEFAULT_CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Connects to the broker. Dropping the future closes the socket.
pub(super) async fn connect(
    address: &Address,
    mut options: ConnectOptions,
    sink: Arc<dyn DeliverySink>,
) -> Result<TcpConnection, ProviderError> {
    let mut link = open_link(address, &mut options).await?;
    let connection = ConnectionId::from(&options.connection);
    let client_id = options.client_id.clone();
    let close_timeout = options.close_timeout.unwrap_or(DEFAULT_CLOSE_TIMEOUT);
    let dialect = Dialect::of(&link.negotiated.properties);
    let declared = options.declared;

    // Recent versions of ActiveMQ answer only if the request precedes the login.
    let lists_at_login = options.wants_subscription_list && !dialect.has_subscription_queries();
    if lists_at_login {
        link.writer
            .put(&subscription_request().into())
            .map_err(|error| address.unreachable(error))?;
    }

    let welcome = send_connection_info(address, &mut link, connection.clone(), options).await?;
    let dialect = welcome
        .broker
        .map_or(dialect, |info| dialect.with_broker(&info));
    let mut capabilities = capabilities(dialect).union(declared);
    if !dialect.overlaps_commits() {
        capabilities =
            capabilities.union(Capabilities::of(&[Capability::CommitsAcrossConnections]));
    }
    if dialect.is_classic() {
        capabilities = capabilities.union(Capabilities::of(&[Capability::GeneratedJobIds]));
    }

    if let Some(urls) = welcome.brokers {
        sink.notify(Event::BrokersListed { urls });
    }
    let listed_at_login = lists_at_login.then_some(welcome.subscriptions);
    let peer = Peer {
        url: address.to_string(),
        connection,
        client_id,
        dialect,
        capabilities,
        listed_at_login,
    };
    Ok(TcpConnection::start(peer, link, sink, close_timeout))
}

/// Fetches the current password into `options`, opens the socket and negotiates the wire format.
pub(super) async fn open_link(
    address: &Address,
    options: &mut ConnectOptions,
) -> Result<Link, ProviderError> {
    options.password = options.current_password().await?;
    let mut wire_options = WireFormatOptions {
        host: Some(address.host.as_str().into()),
        // ActiveMQ sends the cause of a failed commit only together with its stack trace.
        stack_traces: true,
        ..WireFormatOptions::default()
    };
    if let Some(limit) = options.maximum_inactivity {
        wire_options.maximum_inactivity = (!limit.is_zero()).then_some(limit);
    }
    extensions::announce(&mut wire_options.extra_properties);
    let open = async {
        let socket = TcpStream::connect((address.host.as_str(), address.port)).await?;
        // Writes are already batched, so Nagle's algorithm would only add latency.
        if let Err(error) = socket.set_nodelay(wire_options.tcp_no_delay) {
            tracing::debug!(peer = %address, %error, "failed to set TCP_NODELAY");
        }
        #[cfg(feature = "tls")]
        if address.is_tls() {
            return super::tls::connect(socket, &address.host, options.tls.clone()).await;
        }
        let (read, write) = socket.into_split();
        std::io::Result::<(ReadHalf, WriteHalf)>::Ok((Box::new(read), Box::new(write)))
    };
    let (read, write) = step(address, "to connect", Box::pin(open))
        .await?
        .map_err(|error| address.unreachable(error))?;
    let mut reader = CommandReader::new(read, WireFormatInfo::MAXIMUM_FRAME_SIZE);
    let mut writer = CommandWriter::new(write);
    let result = handshake(&mut reader, &mut writer, &wire_options).await;
    let negotiated = result.map_err(|error| handshake_error(address, &error))?;
    Ok(Link {
        reader,
        writer,
        negotiated,
    })
}

/// What a broker sends before it responds to `ConnectionInfo`.
#[derive(Default)]
struct Welcome {
    broker: Option<Box<BrokerInfo>>,
    brokers: Option<Arc<str>>,
    subscriptions: Vec<BrokerSubscriptionInfo>,
}

/// Sends `ConnectionInfo` and waits for the broker to accept it.
async fn send_connection_info(
    address: &Address,
    link: &mut Link,
    connection_id: ConnectionId,
    options: ConnectOptions,
) -> Result<Welcome, ProviderError> {
    // Brokers require a client id. Default to the connection id, as ActiveMQ's client does.
    let client_id = options
        .client_id
        .unwrap_or_else(|| Arc::clone(&connection_id.value));
    // `failover_reconnect` stays unset even after a reconnect. `State::prepare_resend` explains
    // why.
    let info = ConnectionInfo {
        command_id: FIRST_COMMAND_ID,
        response_required: true,
        connection_id,
        client_id: Some(Arc::clone(&client_id)),
        user_name: options.user,
        password: options.password,
        client_master: true,
        manageable: options.wants_broker_list,
        fault_tolerant: options.wants_broker_list,
        ..ConnectionInfo::default()
    };
    let context = RequestContext::Connection(client_id);
    let link_error = |error: LinkError| address.unreachable(error);
    link.writer
        .put(&info.into())
        .map_err(|error| address.unreachable(error))?;
    link.writer.flush().await.map_err(link_error)?;
    let wait_for_response = async {
        let mut welcome = Welcome::default();
        loop {
            match link.reader.next().await.map_err(link_error)? {
                Structure::ExceptionResponse(response) => {
                    return Err(to_provider_error(
                        response.exception,
                        &context,
                        &address.to_string(),
                    ));
                }
                Structure::ConnectionError(failed) => {
                    return Err(to_provider_error(
                        failed.exception,
                        &context,
                        &address.to_string(),
                    ));
                }
                Structure::Response(response) if response.correlation_id == FIRST_COMMAND_ID => {
                    return Ok(welcome);
                }
                Structure::ConnectionControl(control) => {
                    welcome.brokers = control.connected_brokers;
                }
                Structure::BrokerSubscriptionInfo(part) => welcome.subscriptions.push(*part),
                Structure::BrokerInfo(info) => welcome.broker = Some(info),
                _ => {}
            }
        }
    };
    step(
        address,
        "for the broker to accept the connection",
        wait_for_response,
    )
    .await?
}

async fn step<T>(
    address: &Address,
    description: &str,
    step: impl Future<Output = T>,
) -> Result<T, ProviderError> {
    timeout(STEP_TIMEOUT, step).await.map_err(|_| {
        address.unreachable(format_args!(
            "timed out after {STEP_TIMEOUT:?} waiting {description}"
        ))
    })
}

fn handshake_error(address: &Address, error: &LinkError) -> ProviderError {
    match error {
        LinkError::NotWireFormat { .. } | LinkError::Frame(_) | LinkError::Decode(_) => {
            address.unreachable(format_args!("peer is not an OpenWire broker: {error}"))
        }
        other => address.unreachable(other),
    }
}
