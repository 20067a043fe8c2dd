//! The state behind the broker lock: the machine, queued effects and waiting callers.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{StoreError, WriteBatch};
use corriere_core::Timestamp;
use corriere_core::collections::LookupMap;
use corriere_core::provider::{
    AcceptorCommand, Command, ConnectOptions, DeliverySink, Event, ProviderError,
};
use corriere_core::time::Moment;
use hashlink::LinkedHashMap;

use super::effect_queue::EffectQueue;
use super::pending::{PendingCommand, PendingCommands};
use super::recorder::{Follows, Recorder, Updates};
use super::work::{AdminReplySender, Work};
use crate::machine::{Batch, BatchId, ConnectionKey, Effects, Input, Machine, RequestId};

/// The number of effects of each kind for which room is kept between steps.
const SPARE_EFFECTS: usize = 64;

#[derive(Debug)]
pub(super) struct State {
    pub(super) machine: Machine,
    /// The emptied effects of the last step.
    spare_effects: Option<Box<Effects>>,
    pub(super) connections: LinkedHashMap<ConnectionKey, ConnectionEntry>,
    pub(super) pending: PendingCommands,
    /// Reply channels of admin requests in progress.
    admin_replies: LookupMap<RequestId, AdminReplySender>,
    pub(super) work: EffectQueue<Work>,
    pub(super) recorder: Recorder,
    /// Buffered results of completed store batches. The next call to `step` passes them to the
    /// state machine first.
    pub(super) completed: Vec<(BatchId, Result<(), StoreError>)>,
    /// Whether the broker records dispatches and delivery attempts in the store, so that
    /// redeliveries can be detected after a crash.
    pub(super) records_deliveries: bool,
    /// Whether the next write batch tells the store to accept new messages again after a rejection.
    /// See `WriteBatch::resumes_appends`.
    resumes_appends: bool,
    /// Number of completed sends whose effects have not yet been collected from the state machine.
    pub(super) deferred_sends: usize,
    last_connection: u64,
    last_request_id: u64,
    /// Time of the latest warning for each kind of rejected request.
    warned_at: LookupMap<Warning, Timestamp>,
    /// The reading of the clock from which `wake_at` was computed.
    pub(super) last_step: Moment,
    /// The time at which the state machine's next timer is due.
    pub(super) wake_at: Option<Timestamp>,
    pub(super) timer_deadline: Option<Timestamp>,
    /// The error returned to callers after the broker has stopped.
    pub(super) stopped: Option<ProviderError>,
    pub(super) store_state: StoreState,
}

/// Shutdown progress of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StoreState {
    Open,
    Closing,
    Closed,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Warning {
    MemoryFull,
    StoreFull,
    InvalidMessage,
    InvalidDestination,
}

#[derive(Debug)]
pub(super) struct ConnectionEntry {
    pub(super) sink: Arc<dyn DeliverySink>,
    pub(super) client_id: Option<Arc<str>>,
}

impl State {
    pub(super) fn new(machine: Machine, records_deliveries: bool, send_timeout: Duration) -> Self {
        Self {
            machine,
            spare_effects: None,
            connections: LinkedHashMap::new(),
            pending: PendingCommands::new(send_timeout),
            admin_replies: LookupMap::new(),
            work: EffectQueue::new(),
            recorder: Recorder::default(),
            completed: Vec::new(),
            records_deliveries,
            resumes_appends: false,
            deferred_sends: 0,
            last_connection: 0,
            last_request_id: 0,
            warned_at: LookupMap::new(),
            last_step: Moment::default(),
            wake_at: None,
            timer_deadline: None,
            stopped: None,
            store_state: StoreState::Open,
        }
    }

    /// Numbers the connections from `number + 1` upwards.
    pub(super) fn with_connections_after(mut self, number: u64) -> Self {
        self.last_connection = number;
        self
    }

    /// Registers a connection. Returns the connection's key and the `Input::Connect` to pass to the
    /// state machine.
    pub(super) fn add_connection(
        &mut self,
        options: ConnectOptions,
        sink: Arc<dyn DeliverySink>,
    ) -> Result<(ConnectionKey, Input), ProviderError> {
        if let Some(error) = &self.stopped {
            return Err(error.clone());
        }
        let ConnectOptions {
            connection: identity,
            client_id,
            peer,
            ..
        } = options;
        if let Some(client_id) = &client_id
            && self
                .connections
                .values()
                .any(|entry| entry.client_id.as_ref() == Some(client_id))
        {
            return Err(ProviderError::ClientIdInUse {
                client_id: client_id.to_string(),
                holder: "another connection".to_owned(),
            });
        }

        self.last_connection += 1;
        let connection = ConnectionKey(self.last_connection);
        self.connections.insert(
            connection,
            ConnectionEntry {
                sink,
                client_id: client_id.clone(),
            },
        );
        Ok((
            connection,
            Input::Connect {
                connection,
                identity,
                client_id,
                peer: peer.map(Box::new),
            },
        ))
    }

    /// Returns whether all effects have been executed.
    pub(super) fn is_idle(&self) -> bool {
        self.work.executor().is_none() && self.work.pending.is_empty()
    }

    /// Checks that the broker is running and `connection` is open. If `command` is `Close`, also
    /// unregisters the connection and its delivery sink.
    #[inline]
    pub(super) fn admit(
        &mut self,
        connection: ConnectionKey,
        command: &Command,
    ) -> Result<(), ProviderError> {
        if let Some(error) = &self.stopped {
            return Err(error.clone());
        }
        let Some(entry) = self.connections.get_mut(&connection) else {
            return Err(ProviderError::ConnectionLost);
        };
        match command {
            Command::Acceptor(AcceptorCommand::ReleaseClientId) => entry.client_id = None,
            Command::Close => self.remove_connection(connection),
            _ => {}
        }
        Ok(())
    }

    /// Detaches the sink of a connection and fails the connection's pending commands.
    pub(super) fn disconnect(&mut self, connection: ConnectionKey) {
        self.remove_connection(connection);
        self.work
            .pending
            .push_back(Work::Drop(self.pending.remove_connection(connection)));
    }

    /// Registers the reply channel of an admin request, or fails the request if the broker has
    /// stopped.
    pub(super) fn begin_admin_request(
        &mut self,
        reply: AdminReplySender,
    ) -> Result<RequestId, ProviderError> {
        if let Some(error) = self.stopped.clone() {
            return Err(error);
        }
        let request_id = self.next_request_id();
        self.admin_replies.insert(request_id, reply);
        Ok(request_id)
    }

    pub(super) fn next_request_id(&mut self) -> RequestId {
        self.last_request_id += 1;
        RequestId(self.last_request_id)
    }

    pub(super) fn step(&mut self, now: Moment, input: Input) {
        self.machine.begin_step(
            now,
            self.completed.is_empty() && matches!(input, Input::Tick),
        );
        for (batch, outcome) in self.completed.drain(..) {
            self.machine.apply(Input::Stored { batch, outcome });
        }
        self.machine.apply(input);
        let mut effects = self
            .machine
            .end_step(self.spare_effects.take().unwrap_or_default());
        self.deferred_sends = 0;
        self.last_step = now;
        self.queue_effects(&mut effects, now.steady);
        self.spare_effects = Some(effects);
    }

    /// Moves all of `effects` to the effect queue and the recorder.
    pub(super) fn queue_effects(&mut self, effects: &mut Effects, now: Timestamp) {
        self.resumes_appends |= take(&mut effects.resume_appends);
        drain_each(
            &mut effects.store,
            |Batch {
                 id,
                 operations,
                 is_awaited,
             }| {
                let resumes_appends = take(&mut self.resumes_appends);
                self.work.pending.push_back(Work::Store(
                    id,
                    WriteBatch {
                        operations,
                        is_awaited,
                        resumes_appends,
                    },
                ));
            },
        );
        let updates = Updates {
            attempts: take(&mut effects.attempts),
            marks: take(&mut effects.marks),
        };
        let waiting = take(&mut effects.await_delivery_log);
        if self.records_deliveries {
            self.recorder.add(updates, waiting);
        }

        if !effects.load.is_empty() {
            self.work
                .pending
                .push_back(Work::Load(take(&mut effects.load)));
        }

        drain_each(&mut effects.scan, |(page, range)| {
            self.work.pending.push_back(Work::Scan(page, range));
        });
        drain_each(&mut effects.quarantined_pages, |(queue, error)| {
            self.work
                .pending
                .push_back(Work::QuarantinePage(queue, error));
        });
        if !effects.spill.is_empty() {
            self.work
                .pending
                .push_back(Work::Spill(take(&mut effects.spill)));
        }

        if !effects.remove_spilled.is_empty() {
            self.work
                .pending
                .push_back(Work::RemoveSpilled(take(&mut effects.remove_spilled)));
        }

        drain_each(&mut effects.flow_warnings, |warning| {
            self.work.pending.push_back(Work::FlowWarning(warning));
        });
        if !effects.discards.is_empty() {
            self.work
                .pending
                .push_back(Work::Discards(take(&mut effects.discards)));
        }

        drain_each(&mut effects.dead_letters, |message| {
            self.work.pending.push_back(Work::LogDeadLetter(message));
        });
        drain_each(&mut effects.quarantined, |message| {
            self.work.pending.push_back(Work::Quarantine(message));
        });
        drain_each(&mut effects.notifications, |(connection, event)| {
            self.queue_event(connection, event);
        });
        drain_each(&mut effects.deliveries, |(connection, batch)| {
            if let Some(entry) = self.connections.get(&connection) {
                self.recorder.route_deliveries(
                    connection,
                    &entry.sink,
                    batch,
                    &mut self.work.pending,
                );
            }
        });
        drain_each(&mut effects.admin_results, |(request_id, outcome)| {
            if let Some(reply) = self.admin_replies.remove(&request_id) {
                self.work
                    .pending
                    .push_back(Work::AdminReply(reply, outcome));
            }
        });
        drain_each(&mut effects.browse_ends, |(connection, subscription)| {
            self.queue_event(connection, Event::BrowseEnded { subscription });
        });
        drain_each(&mut effects.slow_consumers, |(connection, event)| {
            self.queue_event(connection, event);
        });
        drain_each(&mut effects.confirmations, |(request_id, outcome)| {
            if let Err(error) = &outcome
                && self.should_warn(error, now)
            {
                self.work.pending.push_back(Work::Warn(error.clone()));
            }
            if let Some(PendingCommand {
                connection,
                follows,
                confirmer,
                ..
            }) = self.pending.remove(request_id)
            {
                self.recorder.route(
                    connection,
                    follows,
                    Work::Confirm(confirmer, outcome),
                    &mut self.work.pending,
                );
            }
        });

        // This step has answered the blocked sends that have timed out, so the rest are in the
        // store.
        while let Some((confirmer, error)) = self.pending.pop_timed_out(now) {
            self.work
                .pending
                .push_back(Work::Confirm(confirmer, Err(error)));
        }

        self.wake_at = effects
            .wake_at
            .into_iter()
            .chain(self.pending.next_deadline())
            .min();
    }

    /// Returns whether to log a warning for a rejected request. Each kind of error is logged at
    /// most once per minute.
    fn should_warn(&mut self, error: &ProviderError, now: Timestamp) -> bool {
        let kind = match error {
            ProviderError::MemoryFull { .. } => Warning::MemoryFull,
            ProviderError::StoreFull { .. } => Warning::StoreFull,
            ProviderError::InvalidMessage(_) => Warning::InvalidMessage,
            // A reply to a requester that has disconnected is routine.
            ProviderError::InvalidDestination { destination, .. }
                if !destination.starts_with("temp-") =>
            {
                Warning::InvalidDestination
            }
            _ => return false,
        };
        let is_due = self
            .warned_at
            .get(&kind)
            .is_none_or(|last| now.since(*last).as_secs() >= 60);
        if is_due {
            self.warned_at.insert(kind, now);
        }
        is_due
    }

    pub(super) fn queue_event(&mut self, connection: ConnectionKey, event: Event) {
        if let Some(entry) = self.connections.get(&connection) {
            let (follows, sink) = (Follows::event(&event), Arc::clone(&entry.sink));
            self.recorder.route(
                connection,
                follows,
                Work::Notify(sink, event),
                &mut self.work.pending,
            );
        }
    }

    fn remove_connection(&mut self, connection: ConnectionKey) {
        if let Some(entry) = self.connections.remove(&connection) {
            self.work.pending.push_back(Work::Release(entry.sink));
        }
    }

    /// Marks the broker as stopped and fails all pending commands. They fail with `error` if
    /// `is_failure` is `true`, and with `ConnectionLost` otherwise.
    pub(super) fn stop(&mut self, error: ProviderError, is_failure: bool) {
        if self.stopped.is_none() {
            let mut waiting = self.pending.remove_all();
            for work in self.recorder.take_held() {
                match work {
                    Work::Confirm(confirmer, _) => waiting.push(confirmer),
                    // The dispatch may never be recorded.
                    Work::Deliver(_, sink, _) => self.work.pending.push_back(Work::Release(sink)),
                    event => self.work.pending.push_back(event),
                }
            }
            if is_failure {
                let failures = waiting
                    .into_iter()
                    .map(|confirmer| Work::Confirm(confirmer, Err(error.clone())));
                self.work.pending.extend(failures);
            } else {
                self.work.pending.push_back(Work::Drop(waiting));
            }
            let admin_replies = take(&mut self.admin_replies).into_values();
            self.work
                .pending
                .extend(admin_replies.map(|reply| Work::AdminReply(reply, Err(error.clone()))));
            self.stopped = Some(error);
        }

        for (_, entry) in take(&mut self.connections) {
            self.work.pending.push_back(Work::Notify(
                entry.sink,
                Event::ConnectionLost {
                    error: ProviderError::ConnectionLost,
                },
            ));
        }
    }
}

/// Empties `list` in order. Most lists of effects are almost always empty, and even an empty
/// `drain` has a cost.
#[inline]
fn drain_each<T>(list: &mut Vec<T>, handle: impl FnMut(T)) {
    if !list.is_empty() {
        list.drain(..).for_each(handle);
        list.shrink_to(SPARE_EFFECTS);
    }
}
