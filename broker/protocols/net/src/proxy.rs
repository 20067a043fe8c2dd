//! The PROXY protocol, versions 1 and 2, with which a load balancer passes on the address of its
//! client.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit leaves room for the extensions of version 2, which are ignored.
const MAX_HEADER_BYTES: usize = 4_096;
const READ_BYTES: usize = 256;

/// The addresses whose connections begin with a PROXY header. Default: none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Proxies(Vec<IpNet>);

impl Proxies {
    /// Parses a comma-separated list. The error describes the valid values.
    pub(crate) fn parse(list: &str) -> Result<Self, &'static str> {
        let parse = |item: &str| match item.parse::<IpAddr>() {
            Ok(address) => Ok(IpNet::from(address.to_canonical())),
            Err(_) => item
                .parse()
                .map_err(|_| "IP addresses or networks, such as `10.0.0.7,10.1.0.0/24`"),
        };
        list.split(',')
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0
            .iter()
            .any(|network| network.contains(&address.to_canonical()))
    }
}

/// Reads a header and nothing beyond it. Returns the client's address, or `None` if the proxy
/// speaks for itself, as in a health check.
pub(crate) async fn read_header(socket: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    match timeout(HEADER_TIMEOUT, read_without_timeout(socket)).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::other(format!(
            "no PROXY header within {HEADER_TIMEOUT:?}"
        ))),
    }
}

async fn read_without_timeout(socket: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    let mut bytes = Vec::new();
    while bytes.len() < MAX_HEADER_BYTES {
        let consumed = bytes.len();
        bytes.resize(MAX_HEADER_BYTES.min(consumed + READ_BYTES), 0);
        // Whatever follows the header must stay in the socket for TLS or the protocol.
        let peeked = socket.peek(&mut bytes[consumed..]).await?;
        if peeked == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        bytes.truncate(consumed + peeked);
        match ProxyHeader::parse(&bytes, ParseConfig::default()) {
            Ok((header, length)) => {
                let client = header.proxied_address().map(|addresses| addresses.source);
                let rest = bytes
                    .get_mut(consumed..length)
                    .ok_or(io::ErrorKind::InvalidData)?;
                socket.read_exact(rest).await?;
                return Ok(client);
            }
            Err(proxy_header::Error::BufferTooShort) => {
                _ = socket.read_exact(&mut bytes[consumed..]).await?;
            }
            Err(_) => return Err(io::Error::other("the PROXY header is missing or invalid")),
        }
    }
    Err(io::Error::other(format!(
        "the PROXY header exceeds {MAX_HEADER_BYTES} bytes"
    )))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use async_trait::async_trait;
    use corriere_core::url_option::UrlOption;
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::{Client, ListenOptions, Listener, Network, NetworkOptions, Protocol, Stream};

    const TRUSTED: &str = "proxyProtocolFrom=10.0.0.1,127.0.0.0/8";
    const VERSION_1: &str = "PROXY TCP4 192.0.2.7 10.0.0.2 4000 61616\r\n";

    /// Answers with the client's address and input.
    struct Echo;

    #[async_trait]
    impl Protocol for Echo {
        type Options = ();
        const NAME: &'static str = "echo";
        const SCHEMES: &'static [&'static str] = &["echo"];
        const TLS_SCHEMES: &'static [&'static str] = &[];
        const URL_OPTIONS: &'static [UrlOption<ListenOptions<()>>] = &[];

        async fn serve(self: Arc<Self>, mut stream: Stream, client: Arc<Client>) {
            let mut answer = format!("{} ", client.address().ip()).into_bytes();
            stream.read_to_end(&mut answer).await.unwrap();
            stream.close_with(&answer).await;
        }

        async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
            stream.close_with(reason.as_bytes()).await;
        }
    }

    async fn exchange(query: &str, allow_anonymous: bool, header: &[u8]) -> String {
        let network = Network::new(NetworkOptions {
            allow_anonymous,
            ..NetworkOptions::default()
        });
        let url = format!("echo://127.0.0.1:0?{query}");
        let listener = Listener::bind(&url, network, Duration::ZERO, |_, ()| Echo)
            .await
            .unwrap();
        let mut socket = TcpStream::connect(listener.local_address()).await.unwrap();
        socket
            .write_all(&[header, b"hello"].concat())
            .await
            .unwrap();
        // A rejected connection may be reset.
        _ = socket.shutdown().await;
        let mut answer = String::new();
        _ = socket.read_to_string(&mut answer).await;
        answer
    }

    fn version_2(command: u8, padding: u16) -> Vec<u8> {
        let mut header = b"\r\n\r\n\0\r\nQUIT\n".to_vec();
        header.extend([0x20 | command, 0x11]);
        header.extend((15 + padding).to_be_bytes());
        header.extend([192, 0, 2, 8, 10, 0, 0, 2, 0, 1, 0, 2]);
        // The extension that has no meaning.
        header.push(4);
        header.extend(padding.to_be_bytes());
        header.extend(vec![0; padding.into()]);
        header
    }

    #[tokio::test]
    async fn listed_proxy_must_send_a_valid_header_which_supplies_the_address() {
        for (header, answer) in [
            (VERSION_1.as_bytes(), "192.0.2.7 hello"),
            (b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n", "2001:db8::1 hello"),
            (b"PROXY UNKNOWN\r\n", "127.0.0.1 hello"),
            (&version_2(1, 0), "192.0.2.8 hello"),
            (&version_2(1, 1_000), "192.0.2.8 hello"),
            (&version_2(0, 0), "127.0.0.1 hello"),
            (&version_2(1, 5_000), ""),
            (b"PROXY TCP4 nobody 10.0.0.2 1 2\r\n", ""),
            (b"", ""),
        ] {
            assert_eq!(
                exchange(TRUSTED, true, header).await,
                answer,
                "{}",
                header.escape_ascii()
            );
        }
    }

    #[tokio::test]
    async fn header_from_an_unlisted_address_is_not_interpreted() {
        for query in ["", "proxyProtocolFrom=10.0.0.0/8"] {
            assert_eq!(
                exchange(query, true, VERSION_1.as_bytes()).await,
                format!("127.0.0.1 {VERSION_1}hello")
            );
        }
    }

    #[tokio::test]
    async fn local_proxy_does_not_expose_a_broker_without_users() {
        assert!(
            exchange(TRUSTED, false, VERSION_1.as_bytes())
                .await
                .contains("allow_anonymous")
        );
        assert_eq!(
            exchange(TRUSTED, false, b"PROXY TCP6 ::1 ::1 1 2\r\n").await,
            "::1 hello"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_header_times_out() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut proxy = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        proxy.write_all(b"PROXY TCP4").await.unwrap();
        let (mut socket, _) = listener.accept().await.unwrap();
        assert_eq!(
            read_header(&mut socket).await.unwrap_err().to_string(),
            "no PROXY header within 5s"
        );
    }

    #[test]
    fn list_takes_only_addresses_and_networks() {
        for list in ["", "true", "balancer", "10.0.0.0/33", "10.0.0.1,"] {
            assert!(Proxies::parse(list).is_err(), "{list}");
        }
        assert!(
            Proxies::parse("10.0.0.1")
                .unwrap()
                .contains("::ffff:10.0.0.1".parse().unwrap())
        );
    }
}
