//! Rejects a client before its connection is established.

use std::net::SocketAddr;
use std::sync::Arc;

use corriere_activemq::link::{CommandReader, CommandWriter, LinkError};
use corriere_activemq::structures::{ConnectionError, JavaException};
use corriere_broker_net::{Stream, driver};

use super::exceptions::Rejection;
use super::shared::Shared;

/// Sends the handshake error to the client, then closes the socket. The error is encoded in the
/// initial wire format, because no other format was negotiated.
pub(super) async fn reject_handshake(
    shared: &Shared,
    reader: CommandReader,
    writer: CommandWriter,
    peer: SocketAddr,
    error: &LinkError,
) {
    // Health checks close without reading the `WireFormatInfo`, which resets the connection.
    if matches!(error, LinkError::Closed | LinkError::Io(_)) {
        tracing::debug!(%peer, %error, "client disconnected before handshake");
        return;
    }
    tracing::warn!(%peer, %error, "connection rejected: handshake failed");
    let rejection = Rejection::new(JavaException::Io, error);
    send_error_and_close(shared, reader, writer, rejection).await;
}

/// Rejects a new client because a connection limit has been reached. Sends an error, then closes
/// the socket.
pub(super) async fn reject_connection(shared: Arc<Shared>, stream: Stream, reason: String) {
    let (read, write) = stream.into_split();
    let reader = CommandReader::new(read, 0);
    let mut writer = CommandWriter::new(write);
    let Ok(info) = shared.wire_options.info() else {
        return;
    };
    if writer.put(&info.into()).is_ok() {
        let rejection = Rejection::new(JavaException::ResourceAllocation, reason);
        send_error_and_close(&shared, reader, writer, rejection).await;
    }
}

async fn send_error_and_close(
    shared: &Shared,
    reader: CommandReader,
    mut writer: CommandWriter,
    rejection: Rejection,
) {
    let exception = Some(rejection.into_throwable());
    let error = ConnectionError {
        exception,
        ..ConnectionError::default()
    };
    if writer.put(&error.into()).is_ok() {
        let linger = shared.options.network.limits().close_linger;
        driver::close(reader.socket, writer.socket, writer.output, linger).await;
    }
}
