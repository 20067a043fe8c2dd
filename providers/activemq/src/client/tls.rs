//! The socket of an `ssl:` connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use corriere_core::provider::TlsFiles;
use corriere_socket::{ReadHalf, WriteHalf};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;

/// Performs the TLS handshake and splits the stream.
pub(super) async fn connect(
    socket: TcpStream,
    host: &str,
    files: TlsFiles,
) -> io::Result<(ReadHalf, WriteHalf)> {
    let (read, write) = tokio::io::split(corriere_tls::connect(socket, host, files).await?);
    Ok((Box::new(OptionalCloseNotify(read)), Box::new(write)))
}

/// A read half that ends normally without TLS's `close_notify`, which many peers omit. The reader
/// detects truncated frames itself.
struct OptionalCloseNotify<R>(R);

impl<R: AsyncRead + Unpin> AsyncRead for OptionalCloseNotify<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0)
            .poll_read(cx, buffer)
            .map(|result| match result {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                result => result,
            })
    }
}
