//! A TCP proxy that counts the OpenWire commands that clients send.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Combined length in bytes of a frame's size prefix, type code, command id and `responseRequired`
/// flag.
const HEADER_BYTES: usize = 10;

#[derive(Debug, Default)]
pub(crate) struct FrameCounter {
    pub(crate) commands: AtomicUsize,
    /// Number of client commands that required a response from the broker.
    pub(crate) round_trips: AtomicUsize,
}

impl FrameCounter {
    /// Starts a proxy for `broker` and returns its URL.
    pub(crate) async fn start(self: Arc<Self>, broker: SocketAddr) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("tcp://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&self).forward(client, broker));
            }
        });
        url
    }

    async fn forward(self: Arc<Self>, client: TcpStream, broker: SocketAddr) -> io::Result<()> {
        let broker = TcpStream::connect(broker).await?;
        client.set_nodelay(true)?;
        broker.set_nodelay(true)?;
        let (mut from_client, mut to_client) = client.into_split();
        let (mut from_broker, mut to_broker) = broker.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_broker, &mut to_client).await });
        let mut buffer = Vec::with_capacity(1 << 20);
        while from_client.read_buf(&mut buffer).await? > 0 {
            let mut end = 0;
            while let Some(&[a, b, c, d, .., response_required]) =
                buffer[end..].first_chunk::<HEADER_BYTES>()
                && let next = end + 4 + u32::from_be_bytes([a, b, c, d]) as usize
                && next <= buffer.len()
            {
                self.commands.fetch_add(1, Ordering::Relaxed);
                self.round_trips
                    .fetch_add(usize::from(response_required == 1), Ordering::Relaxed);
                end = next;
            }
            to_broker.write_all(&buffer[..end]).await?;
            buffer.drain(..end);
        }
        Ok(())
    }
}
