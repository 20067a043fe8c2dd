//! Names one fault: a step of the application, and what goes wrong before or after it.
//!
//! Listeners run in parallel, so a step has no fixed position in a run. It is named by who takes it, its kind, and the
//! number of messages that have taken this step before.
//!
//! The test itself runs in stages, each of which ends when `idle` or `settled` returns. They are numbered from 1. Reports
//! and the guide call a stage a step of the test.

use std::fmt;

/// The owner of the steps of an outbox's relay.
pub(super) const OUTBOX: &str = "outbox";
/// The owner of the steps that [`RunningTestApp::call`](crate::RunningTestApp::call) covers.
pub(super) const CALLER: &str = "caller";
/// The owner of the outside calls that the application makes apart from its handlers.
pub(super) const BACKGROUND: &str = "background";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    /// The connection to the broker or the database is lost.
    Disconnect,
    Crash,
    /// An attempt fails, and its message waits for a retry.
    Retry,
    /// A caller gets no answer, and repeats its request.
    Repeat,
    /// An outside service refuses a call.
    Error,
    /// An outside call gets no answer.
    Timeout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Action {
    /// A send outside a transaction. The sends of a transaction have no effect before its commit.
    Send,
    Acknowledge,
    /// The commit of a transaction in the broker.
    Commit,
    /// The commit of the database transaction of an inbox or a saga.
    Transaction,
    /// The send of an outbox row.
    Publish,
    /// The first attempt at a message.
    Attempt,
    /// The successful return of a handler, or of the test's call.
    Return,
    /// The moment after a [`Self::Transaction`].
    Committed,
    /// A suspension that the runtime ends.
    Await,
    /// A suspension that another thread ends, such as SQLite's. Their number varies from run to run, so they must not shift
    /// the numbers of the others.
    ThreadAwait,
    /// The start of an [`outside_call`](crate::outside_call).
    OutsideCall,
    /// Its end.
    OutsideAnswer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Timing {
    /// The step has no effect.
    Before,
    /// The sends of a commit take effect, but its acknowledgements do not.
    During,
    /// The step takes effect, but the application gets no answer.
    After,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Step {
    /// A listener's id, [`OUTBOX`], [`CALLER`] or [`BACKGROUND`].
    pub(super) owner: String,
    pub(super) action: Action,
    /// Starts at 1.
    pub(super) number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Case {
    pub(super) step: Step,
    pub(super) kind: Kind,
    pub(super) timing: Timing,
    /// Makes the retry late: the struck message waits until the end of this stage of the test, instead of its own.
    pub(super) late_until: Option<u32>,
}

impl Kind {
    /// In the order of exploration. `Repeat` is first, because other faults in the test's call also make it repeat.
    pub(super) const ALL: [Self; 6] =
        [Self::Repeat, Self::Disconnect, Self::Crash, Self::Retry, Self::Error, Self::Timeout];

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Disconnect => "disconnect",
            Self::Crash => "crash",
            Self::Retry => "retry",
            Self::Repeat => "repeat",
            Self::Error => "error",
            Self::Timeout => "timeout",
        }
    }
}

impl Action {
    /// The steps that change what the broker or the database stores.
    pub(super) const WRITES: [Self; 5] =
        [Self::Send, Self::Acknowledge, Self::Commit, Self::Transaction, Self::Publish];
    /// The points in the course of a call.
    const POINTS: [Self; 7] = [
        Self::Attempt,
        Self::Return,
        Self::Committed,
        Self::Await,
        Self::ThreadAwait,
        Self::OutsideCall,
        Self::OutsideAnswer,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Acknowledge => "ack",
            Self::Commit => "commit",
            Self::Transaction => "transaction",
            Self::Publish => "publish",
            Self::Attempt => "attempt",
            Self::Return => "return",
            Self::Committed => "committed",
            Self::Await => "await",
            Self::ThreadAwait => "query",
            Self::OutsideCall => "call",
            Self::OutsideAnswer => "answer",
        }
    }
}

impl Timing {
    const ALL: [Self; 3] = [Self::Before, Self::During, Self::After];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Before => "before",
            Self::During => "during",
            Self::After => "after",
        }
    }
}

impl Case {
    /// Returns the kind to turn off for a service that accepts this case's consequence. Turning off [`Self::kind`] would
    /// also hide the faults that have other consequences.
    pub(super) fn accepted_as(&self) -> Kind {
        let repeats_work = self.kind == Kind::Crash || self.timing == Timing::After;
        if self.step.owner == CALLER && repeats_work {
            Kind::Repeat
        } else if self.late_until.is_some() {
            Kind::Retry
        } else {
            self.kind
        }
    }

    /// Reverses the `Display` form, such as `on_email:crash-after-ack-1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (owner, rest) = text.rsplit_once(':')?;
        let (rest, late_until) = match rest.split_once("-until-") {
            Some((rest, stage)) => (rest, Some(stage.parse().ok()?)),
            None => (rest, None),
        };
        let [kind, timing, action, number] = Vec::from_iter(rest.split('-'))[..] else { return None };
        let step = Step {
            owner: owner.to_owned(),
            action: Action::WRITES.into_iter().chain(Action::POINTS).find(|it| it.name() == action)?,
            number: number.parse().ok()?,
        };
        Some(Self {
            step,
            kind: Kind::named(kind)?,
            timing: Timing::ALL.into_iter().find(|it| it.name() == timing)?,
            late_until,
        })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Step { owner, action, number } = &self.step;
        write!(f, "{owner}:{}-{}-{}-{number}", self.kind.name(), self.timing.name(), action.name())?;
        match self.late_until {
            Some(stage) => write!(f, "-until-{stage}"),
            None => Ok(()),
        }
    }
}
