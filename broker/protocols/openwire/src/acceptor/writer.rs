//! The writer task, which takes outgoing commands from a connection's outbox and writes them to the
//! socket.

use std::sync::Arc;
use std::time::Duration;

use corriere_activemq::dialect::Dialect;
use corriere_activemq::link::{CommandWriter, LinkError, drain_outbox};
use tokio::time::{Instant, sleep_until};

use super::deliveries::{Deliveries, Outgoing};
use super::shared::Shared;

/// How long the socket of a reconnecting client stays open at least. ActiveMQ's `FailoverTransport`
/// ignores a failure between the last command that it restores and the end of `doReconnect`. It
/// notices only when it next writes, which a waiting consumer never does.
const RESTORE_TIME: Duration = Duration::from_millis(500);

pub(super) struct WriteLoop {
    pub(super) shared: Arc<Shared>,
    pub(super) deliveries: Arc<Deliveries>,
    pub(super) dialect: Dialect,
    /// Idle time after which a keep-alive is sent.
    pub(super) keep_alive: Option<Duration>,
}

impl WriteLoop {
    /// Writes queued items until the outbox is closed and empty, then shuts down the write half.
    ///
    /// # Errors
    /// Fails on a socket error, or if a response exceeds the client's maximum frame size.
    pub(super) async fn run(self, mut writer: CommandWriter) -> Result<(), LinkError> {
        let Self {
            shared,
            deliveries,
            dialect,
            keep_alive,
        } = self;
        let mut earliest_close = None;
        let encode = |outgoing: Outgoing, writer: &mut CommandWriter| {
            deliveries.write_backlog.remove(outgoing.backlog_bytes());
            match outgoing {
                Outgoing::Notification(structure) | Outgoing::Response(structure) => {
                    writer.put(&structure)?;
                }
                Outgoing::LoggedIn(budget) => {
                    writer
                        .socket
                        .charge_to(budget, shared.options.network.limits().stall_timeout);
                }
                Outgoing::Reconnecting => earliest_close = Some(Instant::now() + RESTORE_TIME),
                Outgoing::Advisory(advisory) => {
                    writer.put(&shared.advisory_publisher.dispatch(&advisory))?;
                }
                Outgoing::Delivery(mut delivery) => {
                    shared
                        .advisory_publisher
                        .stamp(&mut delivery.dispatch.message);
                    let written = delivery.encode(dialect, writer);
                    deliveries.on_dequeued(&delivery);
                    match written {
                        Ok(()) => deliveries.on_written(&delivery),
                        // The failure is specific to this message, so the connection stays usable.
                        Err(error) => {
                            deliveries.report_undeliverable(&delivery.dispatch, error.to_string());
                        }
                    }
                }
            }
            Ok(())
        };
        drain_outbox(&deliveries.outbox, &mut writer, keep_alive, encode).await?;
        if let Some(earliest_close) = earliest_close {
            sleep_until(earliest_close).await;
        }
        writer.shutdown().await
    }
}
