//! Names one fault: a step of the application, and the moment at which the connection is lost.
//!
//! Listeners run in parallel, so a step has no fixed position in a run. It is named by who takes it, its kind, and the
//! number of messages that have taken this step before.

use std::fmt;

/// The owner of the steps of an outbox's relay.
pub(super) const OUTBOX: &str = "outbox";
/// The owner of the steps that [`RunningTestApp::call`](crate::RunningTestApp::call) covers.
pub(super) const CALLER: &str = "caller";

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
    /// A listener's id, [`OUTBOX`] or [`CALLER`].
    pub(super) owner: String,
    pub(super) action: Action,
    /// Starts at 1.
    pub(super) number: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Case {
    pub(super) step: Step,
    pub(super) timing: Timing,
}

impl Action {
    const ALL: [Self; 5] = [Self::Send, Self::Acknowledge, Self::Commit, Self::Transaction, Self::Publish];

    fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Acknowledge => "ack",
            Self::Commit => "commit",
            Self::Transaction => "transaction",
            Self::Publish => "publish",
        }
    }
}

impl Timing {
    pub(super) const ALL: [Self; 3] = [Self::Before, Self::During, Self::After];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Before => "before",
            Self::During => "during",
            Self::After => "after",
        }
    }
}

impl Case {
    /// Reverses the `Display` form, such as `on_email:before-ack-1`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (owner, rest) = text.rsplit_once(':')?;
        let [timing, action, number] = Vec::from_iter(rest.split('-'))[..] else { return None };
        let step = Step {
            owner: owner.to_owned(),
            action: Action::ALL.into_iter().find(|it| it.name() == action)?,
            number: number.parse().ok()?,
        };
        Some(Self { step, timing: Timing::ALL.into_iter().find(|it| it.name() == timing)? })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Step { owner, action, number } = &self.step;
        write!(f, "{owner}:{}-{}-{number}", self.timing.name(), action.name())
    }
}
