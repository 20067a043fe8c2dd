//! Names one fault: a step of the application, and what goes wrong before or after it.
//!
//! Listeners run in parallel, so a step has no fixed position in a run. A step is named by its
//! owner, its kind, and the number of messages that have taken this step before.
//!
//! The test itself runs in stages, each of which ends when `idle` or `settled` returns. The stages
//! are numbered from 1. In reports and in the guide, a stage is called a "step of the test".
//!
//! A *late retry* is a retry that waits until a later stage, so that the messages of that stage can
//! overtake it.

use std::fmt;

/// The owner of the steps of an outbox's relay.
pub(super) const OUTBOX: &str = "outbox";
/// The owner of the steps that [`RunningTestApp::call`](crate::RunningTestApp::call) covers.
pub(super) const CALLER: &str = "caller";
/// The owner of the outside calls that the application makes from code other than its handlers.
pub(super) const BACKGROUND: &str = "background";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum FaultKind {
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
pub(super) enum StepKind {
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
    /// A suspension at an `.await` that a task of the runtime wakes.
    Await,
    /// A suspension at an `.await` that another thread wakes, such as SQLite's. The number of these
    /// suspensions varies from run to run, so they are counted apart from `Await`.
    ThreadAwait,
    /// The start of an [`outside_call`](crate::outside_call).
    OutsideCall,
    /// The end of an `outside_call`, after its effect.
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
pub(super) struct StepId {
    /// A listener's id, [`OUTBOX`], [`CALLER`] or [`BACKGROUND`].
    pub(super) owner: String,
    pub(super) action: StepKind,
    /// The position of the step among its owner's steps of this kind, starting at 1.
    pub(super) number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Case {
    pub(super) step: StepId,
    pub(super) kind: FaultKind,
    pub(super) timing: Timing,
    /// For a late retry, the stage of the test that must end before the affected message is
    /// retried. If this is `None`, the message is retried in the stage in which it failed.
    pub(super) late_until: Option<u32>,
}

impl FaultKind {
    /// All kinds of fault, in the order of exploration. `Repeat` is first, because other faults in
    /// the test's call also make the call repeat.
    pub(super) const ALL: [Self; 6] = [
        Self::Repeat,
        Self::Disconnect,
        Self::Crash,
        Self::Retry,
        Self::Error,
        Self::Timeout,
    ];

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

impl StepKind {
    /// The steps that change what the broker or the database stores.
    pub(super) const WRITES: [Self; 5] = [
        Self::Send,
        Self::Acknowledge,
        Self::Commit,
        Self::Transaction,
        Self::Publish,
    ];
    /// The steps that write nothing, but mark a point in the course of a call.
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
    /// Returns the kind of fault that a test should turn off if its service accepts the consequence
    /// of this case.
    ///
    /// The result can differ from [`Self::kind`], because turning off that kind would also hide
    /// faults with other consequences.
    pub(super) fn accepted_as(&self) -> FaultKind {
        let repeats_work = self.kind == FaultKind::Crash || self.timing == Timing::After;
        if self.step.owner == CALLER && repeats_work {
            FaultKind::Repeat
        } else if self.late_until.is_some() {
            FaultKind::Retry
        } else {
            self.kind
        }
    }

    /// Parses the `Display` form of a case, such as `on_email:crash-after-ack-1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (owner, rest) = text.rsplit_once(':')?;
        let (rest, late_until) = match rest.split_once("-until-") {
            Some((rest, stage)) => (rest, Some(stage.parse().ok()?)),
            None => (rest, None),
        };

        let [kind, timing, action, number] = Vec::from_iter(rest.split('-'))[..] else {
            return None;
        };
        let step = StepId {
            owner: owner.to_owned(),
            action: StepKind::WRITES
                .into_iter()
                .chain(StepKind::POINTS)
                .find(|it| it.name() == action)?,
            number: number.parse().ok()?,
        };

        Some(Self {
            step,
            kind: FaultKind::named(kind)?,
            timing: Timing::ALL.into_iter().find(|it| it.name() == timing)?,
            late_until,
        })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StepId {
            owner,
            action,
            number,
        } = &self.step;
        write!(
            f,
            "{owner}:{}-{}-{}-{number}",
            self.kind.name(),
            self.timing.name(),
            action.name()
        )?;
        match self.late_until {
            Some(stage) => write!(f, "-until-{stage}"),
            None => Ok(()),
        }
    }
}
