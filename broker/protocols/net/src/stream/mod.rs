//! A byte stream that hides whether the connection uses TLS or WebSocket.

#[cfg(feature = "websocket")]
mod websocket;
#[cfg(feature = "websocket")]
mod websocket_decoder;

use std::io::{self, Cursor, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use corriere_socket::{ReadHalf, WriteHalf};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

#[cfg(feature = "websocket")]
pub(crate) use self::websocket::Framed;
#[cfg(feature = "websocket")]
pub use self::websocket_decoder::fuzz_websocket;
use crate::strangers::{Counted, Stranger};

/// How long a client's socket stays open after an error is sent, so that the client can read the
/// error.
pub const CLOSE_LINGER: Duration = Duration::from_secs(2);

/// A TCP connection, with or without TLS and WebSocket framing, or the stream of a UDP peer.
#[derive(Debug)]
pub struct Stream {
    transport: Transport,
    /// Bytes that were consumed during protocol detection. Reads return these bytes first.
    unread: Vec<u8>,
}

#[derive(Debug)]
enum Transport {
    Tcp(Counted<TcpStream>),
    #[cfg(feature = "tls")]
    Tls(Box<tokio_rustls::TlsStream<Counted<TcpStream>>>),
    #[cfg(feature = "websocket")]
    WebSocket(Box<Framed>),
    #[cfg(feature = "udp")]
    Pipe(Counted<tokio::io::DuplexStream>),
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Self {
            transport: Transport::Tcp(Counted::new(socket)),
            unread: Vec::new(),
        }
    }
}

impl Stream {
    pub(crate) fn count_input_for(&mut self, stranger: &Arc<Stranger>) {
        let stranger = Some(Arc::clone(stranger));
        match &mut self.transport {
            Transport::Tcp(tcp) => tcp.stranger = stranger,
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => stream.get_mut().0.stranger = stranger,
            // The stream within it was counted before the upgrade.
            #[cfg(feature = "websocket")]
            Transport::WebSocket(_) => {}
            #[cfg(feature = "udp")]
            Transport::Pipe(pipe) => pipe.stranger = stranger,
        }
    }

    #[cfg(feature = "tls")]
    pub(crate) fn from_tls(stream: impl Into<tokio_rustls::TlsStream<Counted<TcpStream>>>) -> Self {
        Self {
            transport: Transport::Tls(Box::new(stream.into())),
            unread: Vec::new(),
        }
    }

    #[cfg(feature = "websocket")]
    pub(crate) fn from_websocket(framed: Framed) -> Self {
        Self {
            transport: Transport::WebSocket(Box::new(framed)),
            unread: Vec::new(),
        }
    }

    #[cfg(feature = "udp")]
    pub(crate) fn from_pipe(pipe: tokio::io::DuplexStream) -> Self {
        Self {
            transport: Transport::Pipe(Counted::new(pipe)),
            unread: Vec::new(),
        }
    }

    /// Returns whether the bytes travel in WebSocket messages.
    #[cfg(feature = "websocket")]
    #[must_use]
    pub fn is_websocket(&self) -> bool {
        matches!(self.transport, Transport::WebSocket(_))
    }

    /// Returns the DER encoding of the peer's certificate, which the handshake has verified.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn peer_certificate(&self) -> Option<&[u8]> {
        let Transport::Tls(stream) = &self.transport else {
            return None;
        };
        Some(stream.get_ref().1.peer_certificates()?.first()?.as_ref())
    }

    pub(crate) fn unread(&mut self, bytes: Vec<u8>) {
        self.unread = bytes;
    }

    /// Writes a final message and closes the connection. Takes at most [`CLOSE_LINGER`], and
    /// ignores errors. Cancelling this call closes the socket immediately.
    pub async fn close_with(mut self, message: &[u8]) {
        let close = async {
            self.write_all(message).await?;
            self.shutdown().await?;
            // Closing a socket with unread input resets it, and the client could then miss the
            // message.
            tokio::io::copy(&mut self, &mut tokio::io::sink()).await
        };
        let _ = tokio::time::timeout(CLOSE_LINGER, close).await;
    }

    /// Sets `TCP_NODELAY` on the socket.
    ///
    /// # Errors
    /// Fails if the operating system rejects the option.
    pub fn set_nodelay(&self, no_delay: bool) -> io::Result<()> {
        match &self.transport {
            Transport::Tcp(tcp) => tcp.socket.set_nodelay(no_delay),
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => stream.get_ref().0.socket.set_nodelay(no_delay),
            #[cfg(feature = "websocket")]
            Transport::WebSocket(framed) => framed.inner().set_nodelay(no_delay),
            #[cfg(feature = "udp")]
            Transport::Pipe(_) => Ok(()),
        }
    }

    /// Splits the stream into halves that separate tasks can use. The socket closes when both are
    /// dropped.
    #[must_use]
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self.transport {
            Transport::Tcp(Counted { socket, stranger }) => {
                let (read, write) = socket.into_split();
                let read = Counted {
                    socket: read,
                    stranger,
                };
                (
                    Box::new(Cursor::new(self.unread).chain(read)),
                    Box::new(write),
                )
            }
            #[cfg(feature = "tls")]
            Transport::Tls(_) => self.split_with_lock(),
            #[cfg(feature = "websocket")]
            Transport::WebSocket(_) => self.split_with_lock(),
            #[cfg(feature = "udp")]
            Transport::Pipe(_) => self.split_with_lock(),
        }
    }

    #[cfg(any(feature = "tls", feature = "udp", feature = "websocket"))]
    fn split_with_lock(self) -> (ReadHalf, WriteHalf) {
        let (read, write) = tokio::io::split(self);
        (Box::new(read), Box::new(write))
    }

    fn writer(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match &mut self.get_mut().transport {
            Transport::Tcp(socket) => Pin::new(socket),
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => Pin::new(stream),
            #[cfg(feature = "websocket")]
            Transport::WebSocket(framed) => Pin::new(framed),
            #[cfg(feature = "udp")]
            Transport::Pipe(pipe) => Pin::new(pipe),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { transport, unread } = self.get_mut();
        if !unread.is_empty() {
            let rest = unread.split_off(unread.len().min(buffer.remaining()));
            buffer.put_slice(&std::mem::replace(unread, rest));
            return Poll::Ready(Ok(()));
        }

        match transport {
            Transport::Tcp(socket) => Pin::new(socket).poll_read(cx, buffer),
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => {
                Pin::new(stream)
                    .poll_read(cx, buffer)
                    .map(|result| match result {
                        // Many peers omit TLS's `close_notify`. The protocols detect truncated
                        // frames themselves.
                        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                        result => result,
                    })
            }
            #[cfg(feature = "websocket")]
            Transport::WebSocket(framed) => Pin::new(framed).poll_read(cx, buffer),
            #[cfg(feature = "udp")]
            Transport::Pipe(pipe) => Pin::new(pipe).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}

/// The type of a WebSocket message, and its length in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WebSocketMessage {
    /// A text message. Browsers close the connection if it is not valid UTF-8.
    Text(usize),
    /// A binary message.
    Binary(usize),
}

impl WebSocketMessage {
    /// Returns a binary message with as much of `output` as every client accepts. Some stop at
    /// 64 KiB.
    #[must_use]
    pub fn binary(output: &[u8]) -> Self {
        Self::Binary(output.len().min(32 * 1024))
    }
}
