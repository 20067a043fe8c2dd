//! A raw OpenWire client that behaves like a third-party client.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere_activemq::negotiation::{NegotiatedFormat, WireFormatOptions};
use corriere_activemq::structures::{
    self as wire, AckType, ConnectionId, ConsumerId, ConsumerInfo, MessageAck, MessageDispatch,
    MessageId, ProducerId, ProducerInfo, RemoveInfo, SessionId, SessionInfo, TransactionInfo,
    TransactionOperation,
};
use corriere_activemq::{FrameDecoder, Structure, WireFormat};
use corriere_core::{Body, DestinationKind, Message};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::server::Server;

/// How long to wait for a frame from the broker before failing the test.
const READ_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) stream: TcpStream,
    frames: FrameDecoder,
    pub(crate) format: WireFormat,
    pub(crate) connection: ConnectionId,
    /// Commands that arrived while the client was waiting for a response, kept so that the test can
    /// read them later.
    buffered: Vec<Structure>,
    last_command: i32,
    last_message: i64,
}

pub(crate) fn queue(name: &str) -> wire::Destination {
    wire::Destination::new(DestinationKind::Queue, name)
}

pub(crate) fn topic(name: &str) -> wire::Destination {
    wire::Destination::new(DestinationKind::Topic, name)
}

impl Peer {
    /// Opens a socket without performing the handshake.
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        static NUMBER: AtomicU64 = AtomicU64::new(1);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        Self {
            stream,
            frames: FrameDecoder::new(1 << 30),
            format: WireFormat::default(),
            connection: ConnectionId {
                value: format!("ID:test-{number}:1").into(),
            },
            buffered: Vec::new(),
            last_command: 0,
            last_message: 0,
        }
    }

    /// Connects and negotiates the default wire format.
    pub(crate) async fn handshake(address: SocketAddr) -> Self {
        Self::handshake_with(address, &WireFormatOptions::default())
            .await
            .0
    }

    pub(crate) async fn handshake_with(
        address: SocketAddr,
        wire_options: &WireFormatOptions,
    ) -> (Self, NegotiatedFormat) {
        let mut peer = Self::connect(address).await;
        peer.put(&wire_options.info().unwrap().into()).await;
        let Structure::WireFormatInfo(theirs) = peer.next().await else {
            panic!("expected WireFormatInfo")
        };
        let negotiated = wire_options.negotiate(&theirs).unwrap();
        peer.format = negotiated.format;
        assert!(matches!(peer.next().await, Structure::BrokerInfo(_)));
        (peer, negotiated)
    }

    /// Writes an OpenWire structure to the socket as is, without assigning it a command id.
    pub(crate) async fn put(&mut self, structure: &Structure) {
        let mut bytes = Vec::new();
        self.format.encode(structure, &mut bytes).unwrap();
        self.stream.write_all(&bytes).await.unwrap();
    }

    /// Reads the next structure, or returns `None` if the socket is closed.
    pub(crate) async fn read(&mut self) -> Option<Structure> {
        loop {
            if let Some(frame) = self.frames.next_frame().unwrap() {
                match self.format.decode(&frame).unwrap() {
                    Some(structure) => return Some(structure),
                    None => continue,
                }
            }
            self.frames.reserve(4_096);
            let read = timeout(READ_TIMEOUT, self.stream.read_buf(self.frames.buffer_mut())).await;
            match read.expect("timed out waiting for a frame") {
                Ok(0) | Err(_) => return None,
                Ok(_) => {}
            }
        }
    }

    /// Returns the next OpenWire command from the broker, skipping keep-alives.
    pub(crate) async fn next(&mut self) -> Structure {
        if !self.buffered.is_empty() {
            return self.buffered.remove(0);
        }
        loop {
            match self.read().await.expect("connection closed unexpectedly") {
                Structure::KeepAliveInfo(_) => {}
                structure => return structure,
            }
        }
    }

    /// Returns `true` if the broker has nothing more to send in response to the commands sent so
    /// far.
    ///
    /// To flush any pending output, this method opens and closes a dummy producer twice. The first
    /// round trip waits for the broker's pending work, and the second for any follow-up work in the
    /// acceptor.
    pub(crate) async fn is_idle(&mut self) -> bool {
        for _ in 0..2 {
            let value = i64::from(self.last_command) + 1_000_000;
            let producer = self.producer(-1, value).await;
            self.request(RemoveInfo {
                object_id: Some(producer.into()),
                ..RemoveInfo::default()
            })
            .await;
        }
        self.buffered.is_empty()
    }

    /// Returns `true` if the broker has nothing to send to this client. Unlike `is_idle`, this
    /// method sends no commands on this connection, so it works even when the acceptor has stopped
    /// reading from the socket.
    pub(crate) async fn is_stalled(&mut self, server: &Server) -> bool {
        server.wait_until_stable(|| ()).await;
        self.buffered.is_empty() && timeout(Duration::ZERO, self.read()).await.is_err()
    }

    /// Reads until the broker closes the connection and returns the OpenWire commands received.
    pub(crate) async fn read_to_end(&mut self) -> Vec<Structure> {
        let mut rest = std::mem::take(&mut self.buffered);
        while let Some(structure) = self.read().await {
            rest.push(structure);
        }
        rest
    }

    fn next_command(&mut self) -> i32 {
        self.last_command += 1;
        self.last_command
    }

    pub(crate) async fn send_oneway(&mut self, command: impl Into<Structure>) {
        let mut command = command.into();
        command.set_command_id(self.next_command());
        self.put(&command).await;
    }

    /// Sends a command with `response_required` set, and returns its command id.
    pub(crate) async fn send_request(&mut self, command: impl Into<Structure>) -> i32 {
        let mut command = command.into();
        let id = self.next_command();
        command.set_command_id(id);
        let mut bytes = Vec::new();
        self.format.encode(&command, &mut bytes).unwrap();
        // Set `response_required`, which follows the size (4 bytes), type (1 byte) and command id
        // (4 bytes).
        bytes[9] = 1;
        self.stream.write_all(&bytes).await.unwrap();
        id
    }

    /// Waits for the response to command `id`. Anything else that arrives in the meantime is
    /// buffered for later reads.
    pub(crate) async fn response(&mut self, id: i32) -> Structure {
        let mut skipped = Vec::new();
        loop {
            let structure = self.next().await;
            let correlation_id = match &structure {
                Structure::Response(response) => Some(response.correlation_id),
                Structure::ExceptionResponse(response) => Some(response.correlation_id),
                Structure::IntegerResponse(response) => Some(response.correlation_id),
                Structure::DataArrayResponse(response) => Some(response.correlation_id),
                _ => None,
            };
            if correlation_id == Some(id) {
                skipped.append(&mut self.buffered);
                self.buffered = skipped;
                return structure;
            }
            skipped.push(structure);
        }
    }

    /// Sends a command and asserts that it succeeds.
    pub(crate) async fn request(&mut self, command: impl Into<Structure>) {
        let id = self.send_request(command).await;
        let response = self.response(id).await;
        assert!(matches!(response, Structure::Response(_)), "{response:?}");
    }

    /// Sends a command that must fail, and returns the exception's class and message.
    pub(crate) async fn expect_rejection(
        &mut self,
        command: impl Into<Structure>,
    ) -> (String, String) {
        let id = self.send_request(command).await;
        match self.response(id).await {
            Structure::ExceptionResponse(response) => class_and_message(response.exception),
            response => panic!("expected ExceptionResponse, got {response:?}"),
        }
    }

    /// Reads a `ConnectionError` and returns the exception's class and message.
    pub(crate) async fn expect_error(&mut self) -> (String, String) {
        match self.next().await {
            Structure::ConnectionError(error) => class_and_message(error.exception),
            other => panic!("expected ConnectionError, got {other:?}"),
        }
    }

    pub(crate) async fn open_connection(&mut self) {
        self.request(self.connection_info()).await;
    }

    pub(crate) fn connection_info(&self) -> wire::ConnectionInfo {
        wire::ConnectionInfo {
            connection_id: self.connection.clone(),
            ..Default::default()
        }
    }

    pub(crate) fn session_id(&self, value: i64) -> SessionId {
        SessionId {
            connection_id: self.connection.value.clone(),
            value,
        }
    }

    pub(crate) async fn session(&mut self, value: i64) {
        self.send_oneway(SessionInfo {
            session_id: self.session_id(value),
            ..Default::default()
        })
        .await;
    }

    pub(crate) fn producer_id(&self, session_id: i64, value: i64) -> ProducerId {
        ProducerId {
            connection_id: self.connection.value.clone(),
            session_id,
            value,
        }
    }

    /// Opens a producer without a destination. `session` and `value` are the numeric parts of its
    /// `ProducerId`.
    pub(crate) async fn producer(&mut self, session: i64, value: i64) -> ProducerId {
        let producer_id = self.producer_id(session, value);
        self.request(ProducerInfo {
            producer_id: producer_id.clone(),
            ..Default::default()
        })
        .await;
        producer_id
    }

    pub(crate) fn consumer_info(
        &self,
        (session_id, value): (i64, i64),
        destination: &wire::Destination,
        prefetch_size: i32,
    ) -> ConsumerInfo {
        ConsumerInfo {
            consumer_id: ConsumerId {
                connection_id: self.connection.value.clone(),
                session_id,
                value,
            },
            destination: Some(destination.clone()),
            prefetch_size,
            ..Default::default()
        }
    }

    /// Opens a consumer. `id` is the session number and the consumer number.
    pub(crate) async fn consumer(
        &mut self,
        id: (i64, i64),
        destination: &wire::Destination,
        prefetch: i32,
    ) -> ConsumerId {
        let info = self.consumer_info(id, destination, prefetch);
        let consumer = info.consumer_id.clone();
        self.request(info).await;
        consumer
    }

    /// Builds a text message from producer 1 of session 1.
    pub(crate) fn text(
        &mut self,
        destination: &wire::Destination,
        text: &str,
        persistent: bool,
    ) -> wire::Message {
        let message = Message::new(Body::text(text));
        self.message(destination, &message, persistent)
    }

    pub(crate) fn message(
        &mut self,
        destination: &wire::Destination,
        message: &Message,
        persistent: bool,
    ) -> wire::Message {
        self.last_message += 1;
        let producer_id = Some(self.producer_id(1, 1));
        let message_id = MessageId {
            producer_id: producer_id.clone(),
            producer_sequence_id: self.last_message,
            ..MessageId::default()
        };
        wire::Message {
            producer_id,
            message_id: Some(message_id),
            destination: Some(destination.clone()),
            persistent,
            timestamp: 1_700_000_000_000,
            priority: 4,
            ..wire::Message::from_core(message).unwrap()
        }
    }

    /// Sends one persistent message per entry of `texts`, waiting for the broker's response to
    /// each. Uses producer 1 of session 1.
    pub(crate) async fn send(&mut self, destination: &wire::Destination, texts: &[&str]) {
        for text in texts {
            let message = self.text(destination, text, true);
            self.request(message).await;
        }
    }

    /// Opens session 1 and producer 1, then sends `texts`.
    pub(crate) async fn open_and_send(&mut self, destination: &wire::Destination, texts: &[&str]) {
        self.session(1).await;
        self.producer(1, 1).await;
        self.send(destination, texts).await;
    }

    pub(crate) async fn dispatch(&mut self) -> MessageDispatch {
        match self.next().await {
            Structure::MessageDispatch(dispatch) => *dispatch,
            other => panic!("expected MessageDispatch, got {other:?}"),
        }
    }

    /// Reads one dispatch per entry of `texts` and asserts that the bodies match.
    pub(crate) async fn dispatches(&mut self, texts: &[&str]) -> Vec<MessageDispatch> {
        let mut found = Vec::new();
        for text in texts {
            let dispatch = self.dispatch().await;
            assert_eq!(text_of(&dispatch), *text);
            found.push(dispatch);
        }
        found
    }

    /// Builds an ack for the dispatches from `first` to `last`, inclusive. The ack's
    /// `message_count` assumes that no message in that range went to another consumer.
    pub(crate) fn ack(
        kind: AckType,
        first: &MessageDispatch,
        last: &MessageDispatch,
        transaction: Option<&wire::TransactionId>,
    ) -> MessageAck {
        MessageAck {
            destination: last.destination.clone(),
            transaction_id: transaction.cloned(),
            consumer_id: last.consumer_id.clone(),
            ack_type: kind,
            first_message_id: Some(id_of(first)),
            last_message_id: Some(id_of(last)),
            message_count: i32::try_from(sequence_of(last) - sequence_of(first) + 1).unwrap(),
            ..Default::default()
        }
    }

    /// Acknowledges one message and waits for the response.
    pub(crate) async fn settle(&mut self, dispatch: &MessageDispatch) {
        self.request(Self::ack(AckType::Standard, dispatch, dispatch, None))
            .await;
    }

    pub(crate) fn transaction_id(&self, value: i64) -> wire::TransactionId {
        let connection_id = self.connection.clone();
        wire::TransactionId::Local(wire::LocalTransactionId {
            value,
            connection_id,
        })
    }

    pub(crate) fn transaction(
        &self,
        value: i64,
        operation: TransactionOperation,
    ) -> TransactionInfo {
        TransactionInfo {
            connection_id: Some(self.connection.clone()),
            transaction_id: Some(self.transaction_id(value)),
            operation,
            ..Default::default()
        }
    }

    /// Builds a `RemoveInfo` with `last` as the last delivered sequence id.
    pub(crate) fn remove_info(object: impl Into<Structure>, last: i64) -> RemoveInfo {
        RemoveInfo {
            object_id: Some(object.into()),
            last_delivered_sequence_id: last,
            ..Default::default()
        }
    }
}

/// Returns the broker sequence id of a dispatched message.
pub(crate) fn sequence_of(dispatch: &MessageDispatch) -> i64 {
    id_of(dispatch).broker_sequence_id
}

pub(crate) fn id_of(dispatch: &MessageDispatch) -> MessageId {
    dispatch
        .message
        .as_ref()
        .unwrap()
        .message_id
        .clone()
        .unwrap()
}

pub(crate) fn text_of(dispatch: &MessageDispatch) -> String {
    let message = dispatch
        .message
        .as_ref()
        .expect("dispatch should contain a message");
    message
        .to_core(Default::default())
        .unwrap()
        .as_text()
        .unwrap()
        .unwrap()
        .to_owned()
}

pub(crate) fn class_and_message(exception: Option<wire::Throwable>) -> (String, String) {
    let exception = exception.expect("error should contain an exception");
    (
        exception.class.to_string(),
        exception.message.as_deref().unwrap_or_default().to_owned(),
    )
}
