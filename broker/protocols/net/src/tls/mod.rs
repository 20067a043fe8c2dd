//! TLS 1.2 and 1.3 for listeners, and for the connections that the broker opens. Certificates and
//! keys are read from PEM files.

mod server;

use std::io;

use corriere_core::provider::TlsFiles;
pub use corriere_tls::TlsError;
pub use server::{ServerTls, is_valid_for_host};
use tokio::net::TcpStream;

use crate::strangers::Counted;
use crate::stream::Stream;

/// Performs the handshake of [`corriere_tls::connect`] and returns the connection as a [`Stream`].
///
/// # Errors
/// See [`corriere_tls::connect`].
pub async fn connect(socket: TcpStream, host: &str, files: TlsFiles) -> io::Result<Stream> {
    corriere_tls::connect(Counted::new(socket), host, files)
        .await
        .map(Stream::from_tls)
}
