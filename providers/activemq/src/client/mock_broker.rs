//! A mock broker for client tests. The test reads each client command and sends each response
//! explicitly.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere_core::ConnectionId;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::provider::{
    AcknowledgeMode, Command, ConnectOptions, DeliverySink, Dispatch, Event, Provider,
    ProviderConnection, ProviderError,
};
use tokio::net::{TcpListener, TcpStream};

use super::{TcpProvider, address::Address};
use crate::codec::Structure;
use crate::codec::negotiation::WireFormatOptions;
use crate::codec::structures::{ExceptionResponse, JavaException, Response, Throwable};
use crate::link::{CommandReader, CommandWriter, LinkError, handshake};

pub(super) struct MockBroker {
    listener: TcpListener,
    address: Address,
    /// The close timeout of the clients that connect to this broker.
    pub(super) close_timeout: Option<Duration>,
    /// Whether those clients ask for the durable subscriptions during the login.
    pub(super) wants_subscription_list: bool,
}

/// The broker's side of one connection.
pub(super) struct MockPeer {
    reader: CommandReader,
    writer: CommandWriter,
}

/// A sink that records deliveries and events.
#[derive(Debug, Default)]
pub(super) struct RecordingSink {
    pub(super) deliveries: Mutex<Vec<Dispatch>>,
    pub(super) events: Mutex<Vec<Event>>,
}

impl DeliverySink for RecordingSink {
    fn deliver(&self, batch: Vec<Dispatch>) {
        self.deliveries.lock().unwrap().extend(batch);
    }

    fn notify(&self, event: Event) {
        self.events.lock().unwrap().push(event);
    }
}

/// A client connected to the mock broker, together with the sink that records its deliveries.
pub(super) struct Client {
    pub(super) connection: Arc<dyn ProviderConnection>,
    pub(super) sink: Arc<RecordingSink>,
}

impl MockBroker {
    pub(super) async fn bind() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address {
            scheme: "tcp",
            host: "127.0.0.1".to_owned(),
            port: listener.local_addr().unwrap().port(),
        };
        Self {
            listener,
            address,
            close_timeout: None,
            wants_subscription_list: false,
        }
    }

    pub(super) fn url(&self) -> String {
        format!("tcp://{}:{}", self.address.host, self.address.port)
    }

    pub(super) async fn connect(&self) -> Result<Client, ProviderError> {
        self.connect_as(None).await
    }

    async fn connect_as(&self, client_id: Option<&str>) -> Result<Client, ProviderError> {
        let sink = Arc::new(RecordingSink::default());
        let connection = ConnectionId::from_peer("ID:test-1");
        let client_id = client_id.map(Arc::from);
        let options = ConnectOptions {
            client_id,
            close_timeout: self.close_timeout,
            wants_subscription_list: self.wants_subscription_list,
            ..ConnectOptions::new(connection)
        };
        let provider = TcpProvider {
            address: self.address.clone(),
        };
        let connection = provider
            .connect(options, Arc::clone(&sink) as Arc<dyn DeliverySink>)
            .await?;
        Ok(Client { connection, sink })
    }

    /// Accepts a socket without performing the handshake.
    pub(super) async fn accept(&self) -> TcpStream {
        self.listener.accept().await.unwrap().0
    }

    /// Accepts a socket and negotiates the wire format.
    pub(super) async fn accept_and_negotiate(&self, wire_options: &WireFormatOptions) -> MockPeer {
        let (read, write) = self.accept().await.into_split();
        let mut peer = MockPeer {
            reader: CommandReader::new(Box::new(read), 1_000_000),
            writer: CommandWriter::new(Box::new(write)),
        };
        handshake(&mut peer.reader, &mut peer.writer, wire_options)
            .await
            .unwrap();
        peer
    }

    /// Connects a client and returns both ends of the connection.
    pub(super) async fn connect_pair(
        &self,
        wire_options: &WireFormatOptions,
    ) -> (Client, MockPeer) {
        self.connect_pair_as(None, wire_options).await
    }

    /// Connects a client with the given client id and returns both ends of the connection.
    pub(super) async fn connect_pair_as(
        &self,
        client_id: Option<&str>,
        wire_options: &WireFormatOptions,
    ) -> (Client, MockPeer) {
        let accept = async {
            let mut peer = self.accept_and_negotiate(wire_options).await;
            let info = peer.next().await;
            assert_eq!(info.name(), "ConnectionInfo");
            peer.respond_ok(&info).await;
            peer
        };
        let (client, peer) = tokio::join!(self.connect_as(client_id), accept);
        (client.unwrap(), peer)
    }
}

impl MockPeer {
    /// Returns the next command, skipping keep-alives.
    pub(super) async fn next(&mut self) -> Structure {
        self.try_next().await.unwrap()
    }

    pub(super) async fn try_next(&mut self) -> Result<Structure, LinkError> {
        loop {
            match self.reader.next().await? {
                Structure::KeepAliveInfo(alive) if !alive.response_required => {}
                structure => return Ok(structure),
            }
        }
    }

    /// Reads the start of a large frame and leaves the rest unread.
    pub(super) async fn read_large_frame_header(&mut self) {
        self.reader.set_max_frame_size(1_024);
        let result = self.reader.next().await;
        assert!(matches!(result, Err(LinkError::Frame(_))), "{result:?}");
    }

    /// Buffers a command without flushing it. The next call to `send` writes the buffered command
    /// and its own command to the socket together.
    pub(super) fn put(&mut self, structure: impl Into<Structure>) {
        self.writer.put(&structure.into()).unwrap();
    }

    pub(super) async fn send(&mut self, structure: impl Into<Structure>) {
        self.put(structure);
        self.writer.flush().await.unwrap();
    }

    pub(super) async fn send_bytes(&mut self, bytes: &[u8]) {
        self.writer.output.extend_from_slice(bytes);
        self.writer.flush().await.unwrap();
    }

    pub(super) async fn respond_error(
        &mut self,
        command: &Structure,
        exception: JavaException,
        message: &str,
    ) {
        let correlation_id = command.command_id().unwrap();
        let exception = Some(Throwable::new(exception, message));
        self.send(ExceptionResponse {
            correlation_id,
            exception,
            ..ExceptionResponse::default()
        })
        .await;
    }

    pub(super) async fn respond_ok(&mut self, command: &Structure) {
        assert!(
            command.response_required(),
            "{command:?} does not request a response"
        );
        let correlation_id = command.command_id().unwrap();
        self.send(Response {
            correlation_id,
            ..Response::default()
        })
        .await;
    }
}

impl Client {
    /// Opens a session with id 1 on the mock broker.
    pub(super) async fn open_session(&self, peer: &mut MockPeer) {
        let session = corriere_core::SessionId(1);
        let opened = self.connection.submit(Command::OpenSession {
            session,
            mode: AcknowledgeMode::Client,
        });
        let info = peer.next().await;
        peer.respond_ok(&info).await;
        opened.await.unwrap();
    }

    /// Submits a command and has the mock broker accept it. Returns the OpenWire command that the
    /// broker received.
    pub(super) async fn round_trip(&self, peer: &mut MockPeer, command: Command) -> Structure {
        let receipt = self.connection.submit(command);
        let structure = peer.next().await;
        peer.respond_ok(&structure).await;
        receipt.await.unwrap();
        structure
    }

    pub(super) fn lost_error(&self) -> Option<ProviderError> {
        self.sink
            .events
            .lock()
            .unwrap()
            .iter()
            .find_map(|event| match event {
                Event::ConnectionLost { error } => Some(error.clone()),
                _ => None,
            })
    }
}

impl MockPeer {
    /// Reads a keep-alive from the client and returns it with the command id set to 0. Panics if
    /// the next command is not a keep-alive.
    pub(super) async fn next_keep_alive(&mut self) -> crate::codec::structures::KeepAliveInfo {
        match self.reader.next().await.unwrap() {
            Structure::KeepAliveInfo(mut alive) => {
                alive.command_id = 0;
                *alive
            }
            other => panic!("{other:?}"),
        }
    }
}
