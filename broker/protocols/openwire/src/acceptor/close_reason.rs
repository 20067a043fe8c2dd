//! Why a connection closes.

use corriere_activemq::link::LinkError;
use corriere_activemq::structures::JavaException;
use corriere_broker_net::driver;
use tokio::task::JoinError;

use super::exceptions::Rejection;

/// The reason a connection is closing.
#[derive(Debug)]
pub(super) enum CloseReason {
    /// The client sent `ShutdownInfo`.
    ClientShutdown,
    ReadFailed(LinkError),
    WriteFailed(LinkError),
    WriterPanicked(JoinError),
    /// A fatal error that is sent to the client before the connection is closed.
    Rejected(Rejection),
    /// The client's `ConnectionInfo` was rejected. The error response has already been added to the
    /// outbox.
    ConnectRejected,
    /// The broker evicted the connection. Either the client reconnected with the same connection
    /// id, or its user account was removed or assigned to different groups.
    Evicted,
    /// The broker has stopped or failed, or has closed the connection. The client gets no error,
    /// because a failover client passes errors to the application but hides a closed socket from
    /// it.
    ProviderLost,
    /// A failover client has not resumed its consumers, and must reconnect.
    ConsumersSuspended,
    /// The acceptor is stopping.
    Stopping,
}

impl From<driver::Error> for CloseReason {
    fn from(error: driver::Error) -> Self {
        let reason = match error {
            driver::Error::Deadlock(_) => format!("{error}, or set `jms.producerWindowSize`"),
            driver::Error::BudgetFull(_) => error.to_string(),
            error => return Self::ReadFailed(error.into()),
        };
        Self::Rejected(Rejection::new(JavaException::ResourceAllocation, reason))
    }
}

impl CloseReason {
    pub(super) fn from_writer_result(result: Result<Result<(), LinkError>, JoinError>) -> Self {
        match result {
            Ok(Ok(())) => Self::ClientShutdown,
            Ok(Err(error)) => Self::WriteFailed(error),
            Err(error) => Self::WriterPanicked(error),
        }
    }

    /// Returns whether sends that are blocked by flow control may keep waiting after the socket has
    /// closed.
    pub(super) fn allows_orphaned_sends(&self) -> bool {
        !matches!(self, Self::Evicted | Self::ProviderLost | Self::Stopping)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn writer_panic_is_not_treated_as_a_graceful_close() {
        let mut writer: JoinSet<Result<(), LinkError>> = JoinSet::new();
        writer.spawn(async { panic!("injected panic {}", 7) });
        let CloseReason::WriterPanicked(error) =
            CloseReason::from_writer_result(writer.join_next().await.unwrap())
        else {
            panic!("expected WriterPanicked");
        };
        assert!(error.to_string().contains("injected panic 7"), "{error}");
        writer.spawn(async { Err(LinkError::Closed) });
        let close_reason = CloseReason::from_writer_result(writer.join_next().await.unwrap());
        assert!(matches!(
            close_reason,
            CloseReason::WriteFailed(LinkError::Closed)
        ));
    }
}
