//! The operations that settle more messages than one step's budget allows.
//!
//! Such an operation does what fits in its step, and leaves the rest as [`Task`]s in the [`Settlement`] of its
//! connection. Ticks continue the tasks in order. The connection's later inputs wait behind them, so each command still
//! sees the whole effect of the earlier ones. A connection has a settlement only while something is waiting.
//!
//! A commit is one record in the store, so only its effects in memory take several steps. The store has numbered the
//! committed messages together, and their queues must number them alike. The store's later results therefore wait
//! behind a commit with stored sends, in the settlement of [`STORE`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::vec::IntoIter;

use corriere_core::provider::{AccessCheck, Ack, Cause, ProviderError, RemotePeer};
use corriere_core::{ConnectionId, Destination, SessionId, Xid};
use corriere_store::StoreOperation;

use super::admission::DuplicateKey;
use super::clients::Progress;
use super::destinations::QueueSearch;
use super::errors::Expected;
use super::ids::{ConnectionKey, ConsumerKey, QueueKey, RequestId, TransactionKey};
use super::io::Input;
use super::queue::BrowseCursor;
use super::transactions::{Decision, TransactedAck};
use super::uncommitted::UncommittedSend;

/// The owner of the settlement whose inputs are the results of the store.
pub(crate) const STORE: ConnectionKey = ConnectionKey(u64::MAX);

/// The unfinished part of an operation.
#[derive(Debug)]
pub(crate) enum Task {
    /// Applies an acknowledgement to the rest of its range.
    Acknowledge {
        key: ConsumerKey,
        request: RequestId,
        ack: Box<Ack>,
    },
    /// Requeues the prefetched deliveries after delivery `after`, up to and including delivery `last`.
    Recall {
        key: ConsumerKey,
        after: u64,
        last: u64,
    },
    /// Releases the messages that were reserved for redelivery to a closed consumer.
    Unreserve(ConsumerKey),
    /// Treats a closed consumer's deliveries as failed, starting at delivery `first`.
    Fail {
        key: ConsumerKey,
        first: u64,
        cause: Cause,
    },
    /// Acts on the credit that an acknowledgement has freed, and then does the same as `Remove`.
    Review(ConsumerKey),
    /// Removes a consumer if it is closed and has settled everything.
    Remove(ConsumerKey),
    /// Waits for the settlement of an earlier connection of the same client.
    Follow(ConnectionKey),
    /// Records the progress of the deliveries up to `number`, for the first waiting command.
    Mark {
        key: ConsumerKey,
        progress: Progress,
        number: u64,
    },
    /// Discards the waiting messages of a closed consumer's non-durable subscription, starting at `cursor`.
    Discard {
        key: ConsumerKey,
        queue: QueueKey,
        cursor: BrowseCursor,
    },
    /// Fails the blocked sends that a transaction has given up.
    CancelSends {
        numbers: BTreeSet<u64>,
        error: Box<ProviderError>,
    },
    /// Fails the blocked sends to a temporary destination that has been deleted.
    FailSendsTo(Destination),
    /// Attaches a new wildcard consumer to the rest of the existing queues.
    Attach {
        key: ConsumerKey,
        search: QueueSearch,
    },
    /// Revokes the message groups of a closed consumer in its queues, starting at the queue `first`.
    Revoke {
        key: ConsumerKey,
        first: QueueKey,
    },
    /// Detaches a closed consumer that has settled everything from its queues, and then removes it.
    Detach(ConsumerKey),
    /// Keeps the later inputs waiting while some of the queues that the earlier tasks have paused are left to resume.
    ResumeQueues,
    ListBranches(Box<BranchListing>),
    Reauthorize(Box<Reauthorization>),
    Close(Box<Closing>),
    RollBack(Box<Rollback>),
    Decide(Box<UnwrittenDecision>),
    Commit(Box<Commit>),
}

/// An XA `Recover` request that has not visited all branches yet.
#[derive(Debug)]
pub(crate) struct BranchListing {
    pub(crate) request: RequestId,
    /// The transaction at which the search continues.
    pub(crate) next: TransactionKey,
    /// The prepared branches that have been found, in the order in which they were prepared.
    pub(crate) found: BTreeMap<u64, Xid>,
}

/// The blocked sends, consumers and browsers of a connection that have not been checked against its new permissions.
#[derive(Debug)]
pub(crate) struct Reauthorization {
    pub(crate) access: Arc<dyn AccessCheck>,
    pub(crate) sends: IntoIter<u64>,
    pub(crate) consumers: IntoIter<ConsumerKey>,
}

/// A request to close a connection, or a part of it.
#[derive(Debug)]
pub(crate) struct Closing {
    pub(crate) connection: ConnectionKey,
    pub(crate) scope: Scope,
    pub(crate) cause: Cause,
}

/// What a [`Closing`] closes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope {
    Session(SessionId),
    /// The transactions and temporary destinations of a client whose connection stays open for blocked sends.
    Client,
    Connection,
    /// A connection whose client cannot report which messages have reached the application.
    Evicted,
}

/// A commit or prepare record that is written once all messages of its transaction are marked as in doubt.
#[derive(Debug)]
pub(crate) struct UnwrittenDecision {
    pub(crate) key: TransactionKey,
    pub(crate) decision: Decision,
    pub(crate) request: RequestId,
    pub(crate) operation: StoreOperation,
    /// The number of messages that have been marked.
    pub(crate) marked: usize,
}

/// The messages of a committed transaction that have not been removed or enqueued yet.
#[derive(Debug)]
pub(crate) struct Commit {
    pub(crate) key: TransactionKey,
    pub(crate) duplicate_ids: IntoIter<DuplicateKey>,
    pub(crate) participants: Vec<ConnectionKey>,
    pub(crate) sends: IntoIter<UncommittedSend>,
    pub(crate) acks: IntoIter<TransactedAck>,
    pub(crate) origin: Option<ConnectionKey>,
    pub(crate) request: RequestId,
}

/// The messages of a rolled-back transaction that have not been released or returned yet.
#[derive(Debug)]
pub(crate) struct Rollback {
    pub(crate) key: TransactionKey,
    pub(crate) duplicate_ids: IntoIter<DuplicateKey>,
    pub(crate) participants: Vec<ConnectionKey>,
    pub(crate) sends: IntoIter<UncommittedSend>,
    pub(crate) acks: IntoIter<TransactedAck>,
    /// The queues that the rollback has moved on from. If `acks` is not sorted, it may come back to them.
    pub(crate) earlier_queues: BTreeSet<QueueKey>,
    pub(crate) was_in_doubt: bool,
    pub(crate) cause: Cause,
    /// The commit or prepare request that caused the rollback, and its error.
    pub(crate) rejected: Option<(RequestId, ProviderError)>,
}

impl Task {
    /// Returns the consumer without which the task has nothing to do.
    pub(crate) fn consumer(&self) -> Option<ConsumerKey> {
        match self {
            Self::Acknowledge { key, .. }
            | Self::Recall { key, .. }
            | Self::Unreserve(key)
            | Self::Fail { key, .. }
            | Self::Mark { key, .. }
            | Self::Discard { key, .. }
            | Self::Attach { key, .. }
            | Self::Revoke { key, .. }
            | Self::Detach(key)
            | Self::Review(key)
            | Self::Remove(key) => Some(*key),
            Self::Follow(_)
            | Self::FailSendsTo(_)
            | Self::ResumeQueues
            | Self::ListBranches(_)
            | Self::Reauthorize(_)
            | Self::Close(_)
            | Self::CancelSends { .. }
            | Self::RollBack(_)
            | Self::Decide(_)
            | Self::Commit(_) => None,
        }
    }
}

/// The names by which a client that reconnects claims the resources of its earlier connection.
#[derive(Debug)]
pub(crate) struct ClientNames {
    identity: ConnectionId,
    user: Option<Arc<str>>,
    client_id: Option<Arc<str>>,
}

impl ClientNames {
    pub(crate) fn new(
        identity: &ConnectionId,
        client_id: Option<&Arc<str>>,
        peer: Option<&RemotePeer>,
    ) -> Self {
        let user = peer.and_then(|peer| peer.verified_user.clone());
        Self { identity: identity.clone(), user, client_id: client_id.cloned() }
    }

    fn overlap(&self, other: &Self) -> bool {
        (self.identity == other.identity && self.user == other.user)
            || (self.client_id.is_some() && self.client_id == other.client_id)
    }
}

/// One connection's unfinished work, and the inputs that wait for it.
#[derive(Debug, Default)]
pub(crate) struct Settlement {
    pub(crate) tasks: VecDeque<Task>,
    pub(crate) inputs: VecDeque<Input>,
    /// The command that is answered when the tasks are done and their writes are stored.
    pub(crate) request: Option<RequestId>,
    /// The error with which that command fails, if any.
    pub(crate) error: Option<ProviderError>,
    /// Whether too many commands have been waiting. Further ones are rejected, and the connection will be closed.
    pub(crate) is_overrun: bool,
    pub(crate) names: Option<ClientNames>,
    paused: BTreeSet<QueueKey>,
}

#[derive(Debug, Default)]
pub(crate) struct Settlements {
    by_owner: BTreeMap<ConnectionKey, Settlement>,
    /// The number of settlements that have paused each queue.
    pauses: BTreeMap<QueueKey, usize>,
    /// The consumers that are returning messages, and have too many queues to pause them all in one step. Each of
    /// their queues is paused when it would next dispatch.
    returning: BTreeSet<ConsumerKey>,
    /// An `Input::Spilled` that waits for the commits. Their messages are in no transaction or queue, where it could
    /// find them.
    spill_result: Option<Input>,
}

impl Settlements {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_owner.is_empty()
    }

    pub(crate) fn contains(&self, owner: ConnectionKey) -> bool {
        self.by_owner.contains_key(&owner)
    }

    pub(crate) fn has_tasks(&self, owner: ConnectionKey) -> bool {
        self.by_owner.get(&owner).is_some_and(|it| !it.tasks.is_empty())
    }

    pub(crate) fn get_mut(&mut self, owner: ConnectionKey) -> Option<&mut Settlement> {
        self.by_owner.get_mut(&owner)
    }

    /// Returns the settlement of `owner`, and creates it if necessary.
    pub(crate) fn open(&mut self, owner: ConnectionKey) -> &mut Settlement {
        self.by_owner.entry(owner).or_default()
    }

    pub(crate) fn remove(&mut self, owner: ConnectionKey) {
        self.by_owner.remove(&owner);
    }

    /// Keeps an `Input::Spilled` if a commit is unfinished. Otherwise returns it.
    pub(crate) fn hold_spill_result(&mut self, input: Input) -> Option<Input> {
        let mut tasks = self.by_owner.values().flat_map(|it| &it.tasks);
        if !tasks.any(|task| matches!(task, Task::Commit(_))) {
            return Some(input);
        }
        self.spill_result = Some(input);
        None
    }

    /// Returns the input that [`Self::hold_spill_result`] has kept, once the commits have finished.
    pub(crate) fn release_spill_result(&mut self) -> Option<Input> {
        let input = self.spill_result.take()?;
        self.hold_spill_result(input)
    }

    /// Returns the latest connection that has a settlement and shares a name with `names`.
    pub(crate) fn predecessor(&self, names: &ClientNames) -> Option<ConnectionKey> {
        let mut settlements = self.by_owner.iter();
        let found = settlements.rfind(|(_, it)| it.names.as_ref().is_some_and(|it| it.overlap(names)));
        found.map(|(owner, _)| *owner)
    }

    /// Returns the connection whose work must advance for `owner` to make progress. That is `owner` itself, unless it
    /// follows an earlier connection.
    pub(crate) fn blocker(&self, mut owner: ConnectionKey) -> ConnectionKey {
        while let Some(Task::Follow(earlier)) = self.by_owner.get(&owner).and_then(|it| it.tasks.front())
            && self.contains(*earlier)
        {
            owner = *earlier;
        }
        owner
    }

    /// Stops dispatch from `queue` while the tasks of `owner` return messages to it, so that later messages do not
    /// overtake them.
    pub(crate) fn pause(&mut self, owner: ConnectionKey, queue: QueueKey) {
        if self.open(owner).paused.insert(queue) {
            *self.pauses.entry(queue).or_default() += 1;
        }
    }

    pub(crate) fn is_paused(&self, queue: QueueKey) -> bool {
        self.pauses.contains_key(&queue)
    }

    /// Like [`Self::pause`] for all queues of the consumer `key`, while the tasks of its connection last.
    pub(crate) fn add_returning(&mut self, key: ConsumerKey) {
        self.returning.insert(key);
    }

    pub(crate) fn returning(&self) -> &BTreeSet<ConsumerKey> {
        &self.returning
    }

    pub(crate) fn has_pauses(&self, owner: ConnectionKey) -> bool {
        self.by_owner.get(&owner).is_some_and(|it| !it.paused.is_empty())
    }

    /// Ends up to `count` pauses of `owner`, and returns their queues.
    pub(crate) fn end_pauses(&mut self, owner: ConnectionKey, count: usize) -> Vec<QueueKey> {
        self.returning.retain(|key| key.0 != owner);
        let paused = &mut self.open(owner).paused;
        let queues: Vec<_> = std::iter::from_fn(|| paused.pop_first()).take(count).collect();
        for queue in &queues {
            if let Some(count @ 2..) = self.pauses.remove(queue).expected() {
                self.pauses.insert(*queue, count - 1);
            }
        }
        queues
    }
}
