//! A byte stream that hides whether the connection uses TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The read half of a [`Stream`].
pub type ReadHalf = Box<dyn AsyncRead + Send + Sync + Unpin>;
/// The write half of a [`Stream`]. Written bytes may stay buffered until the caller flushes them.
pub type WriteHalf = Box<dyn AsyncWrite + Send + Sync + Unpin>;

/// A TCP connection, with or without TLS.
#[derive(Debug)]
pub struct Stream(Transport);

#[derive(Debug)]
enum Transport {
    Tcp(TcpStream),
    #[cfg(feature = "tls")]
    Tls(Box<tokio_rustls::TlsStream<TcpStream>>),
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Self {
        Self(Transport::Tcp(socket))
    }
}

impl Stream {
    #[cfg(feature = "tls")]
    pub(crate) fn from_tls(stream: impl Into<tokio_rustls::TlsStream<TcpStream>>) -> Self {
        Self(Transport::Tls(Box::new(stream.into())))
    }

    /// Sets `TCP_NODELAY` on the socket.
    ///
    /// # Errors
    /// Fails if the operating system rejects the option.
    pub fn set_nodelay(&self, no_delay: bool) -> io::Result<()> {
        match &self.0 {
            Transport::Tcp(socket) => socket.set_nodelay(no_delay),
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => stream.get_ref().0.set_nodelay(no_delay),
        }
    }

    /// Splits the stream into halves that separate tasks can use. The socket closes when both are dropped.
    #[must_use]
    pub fn into_split(self) -> (ReadHalf, WriteHalf) {
        match self.0 {
            Transport::Tcp(socket) => {
                let (read, write) = socket.into_split();
                (Box::new(read), Box::new(write))
            }
            #[cfg(feature = "tls")]
            Transport::Tls(_) => {
                let (read, write) = tokio::io::split(self);
                (Box::new(read), Box::new(write))
            }
        }
    }

    fn writer(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match &mut self.get_mut().0 {
            Transport::Tcp(socket) => Pin::new(socket),
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => Pin::new(stream),
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            Transport::Tcp(socket) => Pin::new(socket).poll_read(cx, buffer),
            #[cfg(feature = "tls")]
            Transport::Tls(stream) => Pin::new(stream).poll_read(cx, buffer).map(|result| match result {
                // Many peers omit TLS's `close_notify`. The protocols detect truncated frames themselves.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                result => result,
            }),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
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
