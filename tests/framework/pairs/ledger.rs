//! Records what the user's code has done in one case, and checks the queues against that record.
//!
//! The rules depend only on the record. A slow machine may therefore time out any call.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard};

use corriere::listener::FromDelivery;
use corriere::prelude::*;
use corriere_container::listener::AckMode;
use tokio::sync::{Notify, oneshot};

use super::{Case, Ending, INPUTS};

/// The ledger of each listener.
#[derive(Clone, Default)]
pub(super) struct Ledgers(Arc<Mutex<HashMap<String, Arc<Ledger>>>>);

impl Ledgers {
    pub(super) fn add(&self, listener: &str, ledger: Arc<Ledger>) {
        self.0.lock().unwrap().insert(listener.to_owned(), ledger);
    }

    pub(super) fn of(&self, invocation: &Invocation) -> Arc<Ledger> {
        Arc::clone(&self.0.lock().unwrap()[invocation.listener()])
    }
}

/// A handler argument with the ledger of the handler's listener.
pub(super) struct OwnLedger(pub(super) Arc<Ledger>);

impl FromDelivery for OwnLedger {
    const DESCRIBES_ONE_MESSAGE: bool = false;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        Ok(Self(invocation.bean::<Ledgers>()?.of(invocation)))
    }
}

/// One run of the user's code, as an index into `Record::calls`.
#[derive(Clone, Copy)]
pub(super) struct Call(usize);

/// What must become of the notes that a call has sent successfully.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Notes {
    Arrive,
    AreDiscarded,
    /// The call has been cancelled during its commit.
    InDoubt,
}

struct CallRecord {
    notes: Notes,
    /// The input and its delivery count, if the notes commit only with that delivery.
    delivery: Option<(u32, u32)>,
}

struct Note {
    call: Call,
    /// Whether the send has returned `Ok`, or `None` if it was cancelled.
    is_accepted: Option<bool>,
    is_leftover: bool,
}

#[derive(Default)]
struct Record {
    calls: Vec<CallRecord>,
    notes: Vec<Note>,
    /// The inputs that the handler or the middleware has dealt with, or has discarded on purpose.
    handled: BTreeSet<u32>,
    /// The inputs whose last attempt has failed.
    exhausted: BTreeSet<u32>,
    failed_deliveries: BTreeSet<(u32, u32)>,
    has_call_to_stop: bool,
    /// Whether the case is over. A thread that the machine has delayed then does nothing more.
    is_closed: bool,
    /// The sends of leftovers that have begun and not ended.
    running_sends: usize,
    /// For each waiting leftover, the gate that releases it, and the signal that it has ended.
    leftovers: Vec<(oneshot::Sender<()>, oneshot::Receiver<()>)>,
}

/// A guard that counts in `Record::running_sends`.
struct RunningSend<'a>(&'a Ledger);

impl Drop for RunningSend<'_> {
    fn drop(&mut self) {
        self.0.record().running_sends -= 1;
        self.0.changed.notify_waiters();
    }
}

pub(super) struct Ledger {
    pub(super) case: Case,
    pub(super) note_queue: String,
    /// A template with `transacted = true`.
    pub(super) atomic: JmsTemplate,
    pub(super) plain: JmsTemplate,
    has_inbox: bool,
    record: Mutex<Record>,
    changed: Notify,
}

impl Ledger {
    pub(super) fn new(
        name: &str,
        case: Case,
        has_inbox: bool,
        plain: JmsTemplate,
        atomic: JmsTemplate,
    ) -> Self {
        Self {
            case,
            note_queue: format!("{name}.notes"),
            atomic,
            plain,
            has_inbox,
            record: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap()
    }

    /// Returns whether a handler's sends take effect only if the handler succeeds.
    pub(super) fn has_transaction(&self) -> bool {
        self.case.mode == AckMode::Transacted || self.has_inbox
    }

    /// Begins a call whose notes take effect at once.
    pub(super) fn begin_independent(&self) -> Call {
        self.begin(Notes::Arrive, None)
    }

    /// Begins a call whose notes are discarded, unless it is [ended](Self::end) otherwise. They are
    /// also discarded if `delivery` fails.
    pub(super) fn begin_transacted(&self, delivery: Option<(u32, u32)>) -> Call {
        self.begin(Notes::AreDiscarded, delivery)
    }

    fn begin(&self, notes: Notes, delivery: Option<(u32, u32)>) -> Call {
        let calls = &mut self.record().calls;
        calls.push(CallRecord { notes, delivery });
        Call(calls.len() - 1)
    }

    pub(super) fn end(&self, call: Call, notes: Notes) {
        self.record().calls[call.0].notes = notes;
    }

    pub(super) async fn send(&self, call: Call) {
        self.send_with(&self.plain, call, false).await;
    }

    /// Sends a note. Only a leftover, which may have outlived its call, may be refused.
    pub(super) async fn send_with(&self, template: &JmsTemplate, call: Call, is_leftover: bool) {
        let number = {
            let record = &mut *self.record();
            if record.is_closed && is_leftover {
                return;
            }
            record.running_sends += usize::from(is_leftover);
            let notes = &mut record.notes;
            notes.push(Note {
                call,
                is_accepted: None,
                is_leftover,
            });
            notes.len() - 1
        };
        let _running = is_leftover.then(|| RunningSend(self));
        let sent = template
            .convert_and_send_to(&*self.note_queue, &number)
            .await;
        self.record().notes[number].is_accepted = Some(sent.is_ok());
    }

    pub(super) fn on_handled(&self, inputs: &[u32]) {
        self.record().handled.extend(inputs);
        self.changed.notify_waiters();
    }

    pub(super) fn on_failed(&self, delivery: (u32, u32), is_last_attempt: bool) {
        let mut record = self.record();
        record.failed_deliveries.insert(delivery);
        record
            .exhausted
            .extend(is_last_attempt.then_some(delivery.0));
        self.changed.notify_waiters();
    }

    /// Returns `true` for the first caller, which must then wait until its listener stops.
    pub(super) fn ask_for_stop(&self) -> bool {
        let was_asked = std::mem::replace(&mut self.record().has_call_to_stop, true);
        self.changed.notify_waiters();
        !was_asked
    }

    pub(super) async fn wait_for_call_to_stop(&self) {
        self.wait_until(|record| record.has_call_to_stop).await;
    }

    /// Waits until no input needs a further call.
    pub(super) async fn wait_for_last_calls(&self) {
        self.wait_until(|record| record.handled.union(&record.exhausted).eq(&INPUTS))
            .await;
    }

    async fn wait_until(&self, condition: impl Fn(&Record) -> bool) {
        loop {
            let changed = self.changed.notified();
            if condition(&self.record()) {
                return;
            }
            changed.await;
        }
    }

    /// Returns a future that sends a note for `call` once a later call has begun.
    pub(super) fn leftover(self: &Arc<Self>, call: Call) -> impl Future<Output = ()> + use<> {
        let (gate, released) = oneshot::channel();
        let (signal, ended) = oneshot::channel();
        let mut record = self.record();
        if !record.is_closed {
            record.leftovers.push((gate, ended));
        }

        let ledger = Arc::clone(self);
        async move {
            _ = released.await;
            ledger.send_with(&ledger.plain, call, true).await;
            drop(signal);
        }
    }

    /// Lets the leftovers of earlier calls send, and waits for them.
    pub(super) async fn release_leftovers(&self) {
        let leftovers = std::mem::take(&mut self.record().leftovers);
        for (gate, ended) in leftovers {
            drop(gate);
            _ = ended.await;
        }
    }

    /// Waits for the leftovers, and keeps any later leftover from sending.
    pub(super) async fn close(&self) {
        self.release_leftovers().await;
        self.record().is_closed = true;
        self.release_leftovers().await;
        self.wait_until(|record| record.running_sends == 0).await;
    }

    /// Returns the broken rules, given the contents of the case's queues.
    pub(super) fn check(&self, arrived: &[u32], waiting: &[u32], dead: &[u32]) -> Vec<String> {
        let record = self.record();
        let mut violations = Vec::new();

        for (number, note) in (0..).zip(&record.notes) {
            let call = &record.calls[note.call.0];
            let notes = match call.delivery {
                Some(delivery) if record.failed_deliveries.contains(&delivery) => {
                    Notes::AreDiscarded
                }
                _ => call.notes,
            };
            let allowed = match (note.is_accepted, notes) {
                (Some(false), _) | (_, Notes::AreDiscarded) => 0..=0,
                (None, _) | (_, Notes::InDoubt) => 0..=1,
                (Some(true), Notes::Arrive) => 1..=1,
            };
            let copies = arrived.iter().filter(|it| **it == number).count();
            if !allowed.contains(&copies) {
                violations.push(format!("note {number} arrived {copies} times: {notes:?}"));
            }
            if note.is_accepted == Some(false) && !(note.is_leftover && self.has_transaction()) {
                violations.push(format!("note {number} was refused"));
            }
        }

        for input in INPUTS {
            let is_kept = waiting.contains(&input) || dead.contains(&input);
            if !is_kept && !record.handled.contains(&input) {
                violations.push(format!("input {input} has vanished"));
            }
            // A timeout can still fail a call that has dealt with its input.
            if waiting.contains(&input) && self.case.ending != Ending::Timeout {
                violations.push(format!("input {input} was not settled"));
            }
        }
        violations
    }
}
