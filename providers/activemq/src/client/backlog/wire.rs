//! A connection that reads only when its owner asks for a command, so that TCP limits what is
//! buffered.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::{ConnectOptions, ProviderError};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::client::address::Address;
use crate::client::connect::open_link;
use crate::client::error::{RequestContext, to_provider_error};
use crate::client::io_task::Link;
use crate::codec::Structure;
use crate::codec::structures::{
    BrokerInfo, ConnectionId, ConnectionInfo, ConsumerId, ConsumerInfo, RemoveInfo, SessionId,
    SessionInfo, ShutdownInfo,
};
use crate::extensions;
use crate::link::{CommandReader, CommandWriter, LinkError, Outbox, drain_outbox};

/// A prefetch size at which a topic consumer needs no acks, and no pending message limit applies.
pub(super) const UNLIMITED_PREFETCH: i32 = i32::MAX / 2;
/// The number of the connection's only session.
pub(super) const SESSION: i64 = 1;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(super) struct Wire {
    pub(super) id: ConnectionId,
    address: Address,
    reader: CommandReader,
    outbox: Arc<Outbox<Structure>>,
    /// The task that writes the commands, and keep-alives while the owner is busy.
    writer: JoinHandle<()>,
    last_number: i32,
    unanswered: usize,
}

impl Wire {
    /// Connects, and sends `greeting` and the login. [`Wire::settle`] reports whether the broker
    /// accepts them.
    pub(super) async fn open(
        address: &Address,
        mut options: ConnectOptions,
        greeting: Option<BrokerInfo>,
    ) -> Result<Self, ProviderError> {
        let Link {
            reader,
            mut writer,
            negotiated,
        } = Box::pin(open_link(address, &mut options)).await?;

        // A broker that is drained into itself would drop each message as a duplicate.
        if extensions::is_supported_by(&negotiated.properties) {
            return Err(address.unreachable("the broker is Corriere, not ActiveMQ"));
        }
        let outbox = Arc::new(Outbox::default());
        let commands = Arc::clone(&outbox);
        let keep_alive = negotiated.maximum_inactivity.map(|limit| limit / 3);
        let writer = tokio::spawn(async move {
            let put = |command: Structure, writer: &mut CommandWriter| {
                writer.put(&command).map_err(LinkError::from)
            };
            // The reader reports a failure, because the broker closes the socket in turn.
            _ = drain_outbox(&*commands, &mut writer, keep_alive, put).await;
            _ = writer.shutdown().await;
        });
        let id = ConnectionId::from(&options.connection);
        let address = address.clone();
        let mut wire = Self {
            id: id.clone(),
            address,
            reader,
            outbox,
            writer,
            last_number: 0,
            unanswered: 0,
        };
        if let Some(greeting) = greeting {
            wire.send(greeting);
        }

        wire.send(ConnectionInfo {
            response_required: true,
            connection_id: id.clone(),
            client_id: Some(options.client_id.unwrap_or_else(|| Arc::clone(&id.value))),
            user_name: options.user,
            password: options.password,
            client_master: true,
            ..ConnectionInfo::default()
        });
        let session_id = SessionId {
            connection_id: id.value,
            value: SESSION,
        };
        wire.send(SessionInfo {
            response_required: true,
            session_id,
            ..SessionInfo::default()
        });
        Ok(wire)
    }

    /// Returns a new number for a command, consumer, transaction or message.
    pub(super) fn next_number(&mut self) -> i32 {
        self.last_number = self.last_number.wrapping_add(1);
        self.last_number
    }

    pub(super) fn send(&mut self, command: impl Into<Structure>) {
        let mut command: Structure = command.into();
        command.set_command_id(self.next_number());
        self.unanswered += usize::from(command.response_required());
        self.outbox.push(command);
    }

    pub(super) fn subscribe(&mut self, consumer: ConsumerInfo) -> ConsumerId {
        let value = self.next_number().into();
        let id = ConsumerId {
            connection_id: Arc::clone(&self.id.value),
            session_id: SESSION,
            value,
        };
        self.send(ConsumerInfo {
            response_required: true,
            consumer_id: id.clone(),
            ..consumer
        });
        id
    }

    /// Closes a consumer or the connection, and waits for all responses. Unacknowledged messages
    /// stay on the broker.
    pub(super) async fn remove(&mut self, id: Structure) -> Result<(), ProviderError> {
        self.send(RemoveInfo {
            response_required: true,
            object_id: Some(id),
            last_delivered_sequence_id: -1,
            ..RemoveInfo::default()
        });
        self.settle(drop).await
    }

    pub(super) fn awaits_response(&self) -> bool {
        self.unanswered > 0
    }

    /// Returns the next command, or the error that it reports. This method is cancel safe.
    pub(super) async fn next(&mut self) -> Result<Structure, ProviderError> {
        let reader = &mut self.reader;
        let read = async {
            loop {
                match reader.next().await {
                    Ok(Structure::KeepAliveInfo(_)) => {}
                    other => return other,
                }
            }
        };
        let structure = match timeout(RESPONSE_TIMEOUT, read).await {
            Ok(Ok(structure)) => structure,
            Ok(Err(error)) => return Err(self.address.unreachable(error)),
            Err(_) => {
                return Err(self
                    .address
                    .unreachable(format_args!("no response for {RESPONSE_TIMEOUT:?}")));
            }
        };
        if matches!(
            structure,
            Structure::Response(_)
                | Structure::DataArrayResponse(_)
                | Structure::ExceptionResponse(_)
        ) {
            self.unanswered = self.unanswered.saturating_sub(1);
        }

        let exception = match structure {
            Structure::ExceptionResponse(response) => response.exception,
            Structure::ConnectionError(failed) => failed.exception,
            other => return Ok(other),
        };
        Err(to_provider_error(
            exception,
            &RequestContext::Other,
            &self.address.to_string(),
        ))
    }

    /// Passes each command to `visit` until all requests have been answered.
    pub(super) async fn settle(
        &mut self,
        mut visit: impl FnMut(Structure),
    ) -> Result<(), ProviderError> {
        while self.awaits_response() {
            visit(self.next().await?);
        }
        Ok(())
    }

    /// Logs out, so that the client id is free for the next connection. A failure only delays that.
    pub(super) async fn close(mut self) {
        let id = self.id.clone().into();
        if self.remove(id).await.is_ok() {
            self.send(ShutdownInfo::default());
            self.outbox.close();
            _ = (&mut self.writer).await;
        }
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

pub(super) fn rejected(reason: &str) -> ProviderError {
    ProviderError::Remote {
        exception: ProviderError::CLIENT_SIDE.to_owned(),
        reason: reason.to_owned(),
    }
}
