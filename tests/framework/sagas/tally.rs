//! The saga that the tests use. An instance adds up numbers, and each message says what else it
//! should do.

use std::sync::atomic::{AtomicBool, Ordering};

use corriere::prelude::*;
use corriere::testing::RunningTestApp;
use sqlx::Executor;

pub(super) const OPENINGS: Queue<Entry> = Queue::new("openings");
pub(super) const ENTRIES: Queue<Entry> = Queue::new("entries");
pub(super) const BONUSES: Topic<i64> = Topic::new("bonuses");
/// Receives the total after each step.
pub(super) const TOTALS: Queue<i64> = Queue::new("totals");
pub(super) const ALARMS: Queue<String> = Queue::new("alarms");

#[derive(Clone, Default, Serialize, Deserialize, schemars::JsonSchema)]
pub(super) struct Entry {
    pub(super) id: String,
    pub(super) amount: i64,
    pub(super) action: Option<Action>,
}

#[derive(Clone, Copy, Serialize, Deserialize, schemars::JsonSchema)]
pub(super) enum Action {
    SetAlarm(u64),
    CancelAlarm,
    Complete,
    /// Writes to the table `effects`, and then fails if the [`Fault`] is set.
    Write,
    Panic,
}

pub(super) fn entry(id: &str, amount: i64) -> Entry {
    Entry {
        id: id.to_owned(),
        amount,
        action: None,
    }
}

pub(super) fn action(id: &str, action: Action) -> Entry {
    Entry {
        action: Some(action),
        ..entry(id, 1)
    }
}

#[derive(Default)]
pub(super) struct Fault(pub(super) AtomicBool);

pub(super) fn set_fault(app: &RunningTestApp, is_set: bool) {
    app.bean_by_type::<Bean<Fault>>()
        .0
        .store(is_set, Ordering::SeqCst);
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Tally {
    Open(i64),
}

#[corriere::saga(key = id)]
impl Tally {
    #[start(queue = OPENINGS, concurrency = "4-4", ignore_late)]
    async fn opened(
        entry: Entry,
        saga: &mut Saga<Self>,
        fault: Bean<Fault>,
    ) -> Result<Self, ListenerError> {
        if fault.0.load(Ordering::SeqCst) {
            return Err(ListenerError::dead_letter("the start is faulty"));
        }
        let mut tally = Self::Open(0);
        tally.apply(&entry, saga);
        Ok(tally)
    }

    #[on(queue = ENTRIES, concurrency = "4-4", redelivery(maximum_redeliveries = 1), ignore_late)]
    async fn added(
        &mut self,
        entry: Entry,
        mut inbox: Inbox,
        saga: &mut Saga<Self>,
        fault: Bean<Fault>,
    ) -> anyhow::Result<()> {
        self.apply(&entry, saga);
        if matches!(entry.action, Some(Action::Write)) {
            inbox.execute("INSERT INTO effects VALUES (1)").await?;
            anyhow::ensure!(!fault.0.load(Ordering::SeqCst), "the ledger is faulty");
        }
        Ok(())
    }

    #[on(topic = BONUSES, header = "tally")]
    async fn rewarded(&mut self, amount: i64, saga: &mut Saga<Self>) {
        self.apply(&entry("", amount), saga);
    }

    #[timeout]
    async fn alarm(&mut self, saga: &mut Saga<Self>) {
        saga.send(ALARMS, &saga.key());
    }

    fn apply(&mut self, entry: &Entry, saga: &mut Saga<Self>) {
        let Self::Open(total) = self;
        *total += entry.amount;
        saga.send(TOTALS, total);
        match entry.action {
            Some(Action::SetAlarm(seconds)) => saga.timeout(Self::ALARM, secs(seconds)),
            Some(Action::CancelAlarm) => saga.cancel_timeout(Self::ALARM),
            Some(Action::Complete) => saga.complete(),
            Some(Action::Panic) => panic!("as requested"),
            Some(Action::Write) | None => {}
        }
    }
}

/// The next version of [`Tally`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct NewTally {
    pub(super) cents: i64,
}

impl From<Tally> for NewTally {
    fn from(Tally::Open(total): Tally) -> Self {
        Self { cents: total * 100 }
    }
}

#[corriere::saga(key = id, name = "tally", upgrades_from = [Tally])]
impl NewTally {
    #[start(queue = OPENINGS, id = "new_tally_opened")]
    async fn opened(entry: Entry) -> Self {
        Self {
            cents: entry.amount,
        }
    }

    #[on(queue = ENTRIES, id = "new_tally_added")]
    async fn added(&mut self, entry: Entry) {
        self.cents += entry.amount;
    }
}
