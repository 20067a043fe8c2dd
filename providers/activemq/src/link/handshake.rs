//! The `WireFormatInfo` handshake.

use corriere_socket::detect_protocol;
use tokio::time::timeout;

use super::{CommandReader, CommandWriter, LinkError};
use crate::codec::Structure;
use crate::codec::negotiation::{NegotiatedFormat, WireFormatOptions};

/// Exchanges `WireFormatInfo` with the peer and switches the reader and writer to the negotiated
/// format.
///
/// # Errors
/// Fails on an I/O error, a timeout or an incompatible peer. The writer then stays in the initial
/// format.
pub async fn handshake(
    reader: &mut CommandReader,
    writer: &mut CommandWriter,
    ours: &WireFormatOptions,
) -> Result<NegotiatedFormat, LinkError> {
    writer.put(&ours.info()?.into())?;
    writer.flush().await?;
    let limit = ours.initial_delay;
    let first = timeout(limit, reader.next())
        .await
        .map_err(|_| LinkError::HandshakeTimeout { limit })?;
    let first = match first {
        Err(LinkError::Frame(error)) => {
            let protocol = detect_protocol(reader.socket.buffer());
            return Err(
                protocol.map_or(error.into(), |protocol| LinkError::OtherProtocol {
                    protocol,
                }),
            );
        }
        first => first?,
    };
    let Structure::WireFormatInfo(theirs) = first else {
        return Err(LinkError::NotWireFormat {
            found: first.name(),
        });
    };

    let negotiated = ours.negotiate(&theirs)?;
    // The peer starts its keep-alive timer only after the initial delay, so allow for that.
    let inactivity = negotiated
        .maximum_inactivity
        .map(|inactivity| inactivity.saturating_add(negotiated.initial_delay));
    reader.set_format(negotiated.format, inactivity);
    writer.set_format(negotiated.format);
    Ok(negotiated)
}
