//! Minimal STOMP and HTTP clients that share no code with the acceptors.

use std::collections::VecDeque;
use std::io;

use corriere_broker_net::Stream;
use corriere_tests::client_helpers::or_timeout;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

pub(crate) async fn socket(url: &str) -> TcpStream {
    let socket = TcpStream::connect(url.split_once("://").unwrap().1)
        .await
        .unwrap();
    socket.set_nodelay(true).unwrap();
    socket
}

/// A STOMP frame or an HTTP response. The headers are not unescaped.
#[derive(Debug, Default)]
pub(crate) struct Frame {
    pub(crate) first_line: String,
    headers: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
}

impl Frame {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(it, _)| it == name)
            .map(|(_, value)| value.trim_start())
    }

    #[track_caller]
    pub(crate) fn header(&self, name: &str) -> &str {
        let Some(value) = self.get(name) else {
            panic!("no `{name}` header in {self:?}")
        };
        value
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    /// Asserts that the first line contains `start` and that the body contains `text`.
    #[track_caller]
    pub(crate) fn expect(self, start: &str, text: &str) -> Self {
        let (line, body) = (&self.first_line, String::from_utf8_lossy(&self.body));
        assert!(
            line.contains(start) && body.contains(text),
            "expected {start} `{text}`, got {line} `{body}`"
        );
        self
    }
}

pub(crate) struct Peer {
    pub(crate) stream: BufReader<Stream>,
    /// The messages that arrived while the peer was waiting for another frame.
    messages: VecDeque<Frame>,
}

impl Peer {
    pub(crate) fn new(stream: Stream) -> Self {
        Self {
            stream: BufReader::new(stream),
            messages: VecDeque::new(),
        }
    }

    pub(crate) async fn open(url: &str) -> Self {
        Self::new(socket(url).await.into())
    }

    pub(crate) async fn stomp(url: &str) -> Self {
        Self::stomp_with(url, "accept-version:1.2").await
    }

    pub(crate) async fn stomp_with(url: &str, headers: &str) -> Self {
        let mut peer = Self::open(url).await;
        peer.exchange(&format!("CONNECT\n{headers}"), "")
            .await
            .expect("CONNECTED", "");
        peer
    }

    pub(crate) async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        or_timeout(self.stream.write_all(bytes.as_ref()))
            .await
            .unwrap();
        self.stream.flush().await.unwrap();
    }

    async fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line).await?;
        if !line.ends_with('\n') {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection was closed",
            ));
        }
        Ok(line.trim_end_matches(['\r', '\n']).to_owned())
    }

    /// Reads a STOMP frame or an HTTP response.
    pub(crate) async fn read(&mut self) -> Frame {
        or_timeout(self.try_read()).await.unwrap()
    }

    async fn try_read(&mut self) -> io::Result<Frame> {
        let mut frame = Frame::default();
        while frame.first_line.is_empty() {
            frame.first_line = self.line().await?;
        }
        while let Some((name, value)) = self.line().await?.split_once(':') {
            frame.headers.push((name.to_owned(), value.to_owned()));
        }
        frame.body = vec![
            0;
            frame
                .get("content-length")
                .map_or(0, |length| length.parse().unwrap())
        ];
        self.stream.read_exact(&mut frame.body).await?;
        if !frame.first_line.starts_with("HTTP") {
            self.stream.read_until(0, &mut frame.body).await?;
            frame.body.pop();
        }
        Ok(frame)
    }

    /// Reads until the broker closes the connection, and returns the text received.
    pub(crate) async fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        or_timeout(self.stream.read_to_end(&mut rest))
            .await
            .unwrap();
        String::from_utf8_lossy(&rest).into_owned()
    }

    /// Sends a STOMP frame that requests a receipt, and returns the next frame other than
    /// `MESSAGE`. `head` contains the command and the header lines.
    pub(crate) async fn exchange(&mut self, head: &str, body: &str) -> Frame {
        self.write(format!("{head}\nreceipt:r\n\n{body}\0")).await;
        loop {
            match self.read().await {
                frame if frame.first_line == "MESSAGE" => self.messages.push_back(frame),
                frame => return frame,
            }
        }
    }

    pub(crate) async fn request(&mut self, head: &str) {
        assert_eq!(
            self.exchange(head, "")
                .await
                .expect("RECEIPT", "")
                .header("receipt-id"),
            "r"
        );
    }

    /// Sends one STOMP message per entry of `bodies`. To add headers, append them to `destination`
    /// on separate lines.
    pub(crate) async fn send(&mut self, destination: &str, bodies: &[&str]) {
        for body in bodies {
            self.exchange(&format!("SEND\ndestination:{destination}"), body)
                .await
                .expect("RECEIPT", "");
        }
    }

    /// Subscribes with the subscription id `s`. `destination` may be followed by further header
    /// lines.
    pub(crate) async fn subscribe(&mut self, destination: &str) {
        self.request(&format!("SUBSCRIBE\nid:s\ndestination:{destination}"))
            .await;
    }

    /// Returns the next message, which must have the given body.
    pub(crate) async fn message(&mut self, body: &str) -> Frame {
        let frame = match self.messages.pop_front() {
            Some(frame) => frame,
            None => self.read().await,
        };
        assert_eq!((&*frame.first_line, frame.text()), ("MESSAGE", body));
        frame
    }

    /// Sends an `ACK` or `NACK` frame for `message`. `head` is the command, plus any extra header
    /// lines.
    pub(crate) async fn settle(&mut self, head: &str, message: &Frame) {
        self.request(&format!("{head}\nid:{}", message.header("ack")))
            .await;
    }

    /// Sends an HTTP request. `line` consists of the method and the path.
    pub(crate) async fn http(&mut self, line: &str, headers: &[&str], body: &str) -> Frame {
        or_timeout(self.try_http(line, headers, body))
            .await
            .unwrap()
    }

    /// Like [`Peer::http`], for a broker that may be killed.
    pub(crate) async fn try_http(
        &mut self,
        line: &str,
        headers: &[&str],
        body: &str,
    ) -> io::Result<Frame> {
        let has_host = headers.iter().any(|header| header.starts_with("host:"));
        let default: &[&str] = if has_host { &[] } else { &["host: localhost"] };
        let (headers, length) = ([headers, default].concat().join("\r\n"), body.len());
        let request =
            format!("{line} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\n\r\n{body}");
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;
        self.try_read().await
    }

    /// Requests an upgrade to WebSocket with one additional header.
    pub(crate) async fn upgrade(&mut self, header: &str) -> Frame {
        let key = "sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==";
        self.http(
            "GET /",
            &[
                "connection: upgrade",
                "upgrade: websocket",
                "sec-websocket-version: 13",
                key,
                header,
            ],
            "",
        )
        .await
    }
}
