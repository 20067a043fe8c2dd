//! The I/O task of a client connection. The task reads from and writes to the socket, runs the
//! redelivery timers, and passes messages to the delivery sink.

use std::future::pending;
use std::iter;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use corriere_core::provider::{DeliverySink, ProviderError};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::outgoing::Outgoing;
use super::state::{Effects, State};
use crate::codec::Structure;
use crate::codec::negotiation::NegotiatedFormat;
use crate::link::{CommandReader, CommandWriter, LinkError, Outbox, drain_outbox};

/// The maximum number of commands to read from the broker before the resulting deliveries are
/// passed to the sink.
pub(super) const MAX_READ_BATCH: usize = 256;

/// The read and write halves of a connected socket, together with the negotiated wire format.
pub(super) struct Link {
    pub(super) reader: CommandReader,
    pub(super) writer: CommandWriter,
    pub(super) negotiated: NegotiatedFormat,
}

/// State shared between the connection handle and its I/O task.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) state: Mutex<State>,
    /// Wakes the I/O task. Signalled when a delivery, event or confirmation is queued, and when the
    /// next redelivery deadline changes.
    pub(super) changed: Notify,
    /// Signalled when the application closes the connection, or when the write loop has finished.
    pub(super) closing: Notify,
    /// How long closing the connection waits for the broker.
    pub(super) close_timeout: Duration,
    /// When the latest bytes arrived from the broker.
    pub(super) last_input: Mutex<Instant>,
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Drives the connection's I/O until the connection ends, then completes all pending requests with
/// an error. Aborting the task closes the socket.
pub(super) async fn run(
    shared: Arc<Shared>,
    outbox: Arc<Outbox<Outgoing>>,
    link: Link,
    sink: Arc<dyn DeliverySink>,
) {
    let Link {
        mut reader,
        writer,
        negotiated,
    } = link;

    // Send three keep-alives per inactivity period.
    let keep_alive = negotiated.maximum_inactivity.map(|limit| limit / 3);
    let write_loop = pin!(write_loop(&shared, &outbox, writer, keep_alive));
    let mut guard = FinalWrite {
        shared: &shared,
        write_loop,
    };
    let cause = tokio::select! {
        cause = read_loop(&shared, &mut reader, &*sink) => cause,
        cause = &mut guard.write_loop => cause,
        cause = close_timeout(&shared) => cause,
    };
    let mut state = shared.state();
    if !state.is_closing && state.terminal_error().is_none() {
        tracing::warn!(peer = state.peer.url, error = %cause, "connection lost");
    }

    state.terminate(ProviderError::ConnectionLost);
    let effects = std::mem::take(&mut state.effects);
    drop(state);
    apply_effects(effects, &*sink);
}

/// Handles incoming commands until reading fails.
async fn read_loop(
    shared: &Shared,
    reader: &mut CommandReader,
    sink: &dyn DeliverySink,
) -> LinkError {
    let mut hooks = JoinSet::new();
    loop {
        let first = {
            let next = next_command(shared, reader);
            tokio::pin!(next);
            // Keep polling the same future, so that other wakeups do not reset the inactivity
            // timeout.
            loop {
                let due = {
                    let mut state = shared.state();
                    for (recorded, letter) in state.started_hooks.drain(..) {
                        hooks.spawn(async {
                            _ = recorded.await;
                            letter
                        });
                    }
                    state.next_due()
                };
                tokio::select! {
                    biased;
                    () = shared.changed.notified() => flush_effects(shared, sink),
                    () = sleep_until_due(due) => flush_effects(shared, sink),
                    Some(Ok(letter)) = hooks.join_next() => {
                        shared.state().dead_letter_exhausted(&letter);
                        flush_effects(shared, sink);
                    }
                    structure = &mut next => break structure,
                }
            }
        };
        let buffered = iter::from_fn(|| reader.next_buffered().transpose());
        for next in iter::once(first).chain(buffered).take(MAX_READ_BATCH) {
            match next {
                Ok(structure) => shared.state().receive(structure),
                Err(error) => return error,
            }
        }
        flush_effects(shared, sink);
    }
}

/// Reads the next command. Each part of a command counts as input, because a large message can take
/// long to arrive.
async fn next_command(shared: &Shared, reader: &mut CommandReader) -> Result<Structure, LinkError> {
    loop {
        if let Some(structure) = reader.next_buffered()? {
            return Ok(structure);
        }
        reader.socket.read().await?;
        *shared.last_input.lock() = Instant::now();
    }
}

/// Processes expired redelivery timers. Then passes the pending deliveries, events and
/// confirmations to the application.
fn flush_effects(shared: &Shared, sink: &dyn DeliverySink) {
    let mut state = shared.state();
    for subscription in state.take_due(Instant::now()) {
        state.deliver(subscription);
    }
    let effects = std::mem::take(&mut state.effects);
    drop(state);
    apply_effects(effects, sink);
}

/// Passes deliveries and events to the sink, then completes receipts. This order ensures that a
/// drain completes only after its messages have been delivered.
fn apply_effects(effects: Effects, sink: &dyn DeliverySink) {
    let Effects {
        deliveries,
        events,
        confirmations: confirmed,
    } = effects;
    if !deliveries.is_empty() {
        sink.deliver(deliveries);
    }
    for event in events {
        sink.notify(event);
    }
    for (confirmer, outcome) in confirmed {
        confirmer.confirm(outcome);
    }
}

async fn sleep_until_due(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => pending().await,
    }
}

/// Completes when the connection has been closing for longer than `jms.closeTimeout`, so that an
/// unresponsive broker cannot block the close forever.
async fn close_timeout(shared: &Shared) -> LinkError {
    shared.closing.notified().await;
    sleep(shared.close_timeout).await;
    let state = shared.state();
    if state.terminal_error().is_none() {
        tracing::warn!(
            peer = state.peer.url,
            limit = ?shared.close_timeout,
            "the connection has not closed in time (`jms.closeTimeout`); finished messages may run again"
        );
    }
    LinkError::Closed
}

/// Writes queued commands until the outbox is closed, then starts [`close_timeout`]. Returns only
/// if writing fails.
async fn write_loop(
    shared: &Shared,
    outbox: &Outbox<Outgoing>,
    mut writer: CommandWriter,
    keep_alive: Option<Duration>,
) -> LinkError {
    let put = |command, writer: &mut CommandWriter| encode(shared, &command, writer);
    let written = match drain_outbox(outbox, &mut writer, keep_alive, put).await {
        Ok(()) => writer.shutdown().await,
        Err(error) => Err(error),
    };
    if let Err(error) = written {
        return error;
    }
    shared.closing.notify_one();
    pending().await
}

/// Encodes a command. Normally, an encoding error fails only that command.
///
/// If an asynchronous send in a transaction cannot be encoded, the whole connection fails. This
/// prevents an already queued commit from committing the transaction without the message.
fn encode(
    shared: &Shared,
    command: &Outgoing,
    writer: &mut CommandWriter,
) -> Result<(), LinkError> {
    let Err(error) = command.encode(writer) else {
        return Ok(());
    };
    if matches!(command, Outgoing::Send(_, it) if it.transaction_id.is_some() && !it.response_required)
    {
        return Err(error.into());
    }
    let error = ProviderError::Remote {
        exception: ProviderError::CLIENT_SIDE.to_owned(),
        reason: error.to_string(),
    };
    shared.state().on_encode_error(command, error);
    shared.changed.notify_one();
    Ok(())
}

/// Drop guard that polls the write loop one last time when the tokio runtime shuts down. Without
/// it, a program that returns from `main` immediately after sending asynchronously would lose the
/// messages that are still queued.
struct FinalWrite<'a, F: Future> {
    shared: &'a Shared,
    write_loop: Pin<&'a mut F>,
}

impl<F: Future> Drop for FinalWrite<'_, F> {
    fn drop(&mut self) {
        let state = self.shared.state();
        let is_interrupted =
            state.terminal_error().is_none() && (state.is_closing || state.has_unconfirmed_send);
        drop(state);
        // The write loop creates timers, which requires a runtime context.
        if is_interrupted && Handle::try_current().is_ok() && !std::thread::panicking() {
            let _ = self
                .write_loop
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()));
        }
    }
}
