//! Collects store operations into batches, and tracks the continuations to run when each batch
//! completes.
//!
//! - An operation that a full store could reject gets its own batch, so that a rejection does not
//!   affect other operations. Consecutive sends of one transaction share a batch, because they fail
//!   together anyway.
//! - The broker responds to a command once the command's own changes are stored. A command may also
//!   unblock other work, such as another connection's commit, but the response does not wait for
//!   that work.

use std::mem::take;

use corriere_broker_store::StoreOperation;
use corriere_core::collections::LookupMap;
use corriere_core::provider::ProviderError;

use super::budget::StepLimits;
use super::errors::Expected;
use super::ids::{BatchId, RequestId};
use super::io::Batch;
use super::sequence_map::SequenceMap;

/// The most bytes of messages in a batch that several sends share.
const MAX_RUN_BYTES: usize = 32 * 1024;

/// An action to run when a store batch completes.
pub(crate) trait Continuation {
    /// Returns `true` if this continuation responds to a specific request when its batch completes.
    /// In that case, only that request waits for the batch. The response to the command that is
    /// currently being handled does not.
    fn has_own_request(&self) -> bool;

    /// Returns `true` if this continuation's batch appends messages to the store. The broker tracks
    /// appends because it must wait for all in-flight appends before it tells a previously full
    /// store to resume.
    fn is_append(&self) -> bool;

    /// Returns `true` if both continuations belong to sends of the same transaction.
    fn continues(&self, previous: &Self) -> bool;
}

/// The work that is waiting for a store batch to complete: follow-up actions and, optionally, the
/// response to a request.
#[derive(Debug)]
pub(crate) struct Waiters<C> {
    pub(crate) continuations: Vec<C>,
    /// The request whose response is deferred until the batch completes.
    pub(crate) request: Option<RequestId>,
}

impl<C: Continuation> Waiters<C> {
    fn continues(&self, previous: &Self) -> bool {
        match (self.continuations.first(), previous.continuations.first()) {
            (Some(this), Some(previous)) => self.request.is_none() && this.continues(previous),
            _ => false,
        }
    }
}

type Unsubmitted<C> = (Vec<StoreOperation>, Waiters<C>);

/// Operations and continuations that join the batch of a message, so that the store applies all or
/// none.
#[derive(Debug)]
pub(crate) struct SideWrites<C> {
    pub(crate) operations: Vec<StoreOperation>,
    pub(crate) continuations: Vec<C>,
}

impl<C> Default for SideWrites<C> {
    fn default() -> Self {
        Self {
            operations: Vec::new(),
            continuations: Vec::new(),
        }
    }
}

/// A position in the lists of unsubmitted store batches. Used to find the batches that were added
/// after that point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteMark {
    batches: usize,
    transfers: usize,
}

#[derive(Debug)]
pub(crate) struct StoreWrites<C> {
    /// The store batches built while processing the current input and not yet submitted.
    batches: Vec<Unsubmitted<C>>,
    /// Whether more operations may be added to the last batch in `batches`.
    is_last_open: bool,
    /// The size at which a batch takes no further independent operations.
    max_operations: usize,
    /// The batches that are submitted after `batches`. Most move or copy one message.
    transfers: Vec<Unsubmitted<C>>,
    /// The submitted batches, by id.
    in_flight: SequenceMap<u64, Waiters<C>>,
    appends_in_flight: usize,
    /// For each request that is waiting for the store: the number of its incomplete batches, and
    /// the first error so far.
    requests: LookupMap<RequestId, (usize, Option<ProviderError>)>,
    last_id: u64,
    /// The bytes of the messages that the batch `last_id` appends.
    last_bytes: usize,
}

impl<C: Continuation> StoreWrites<C> {
    pub(crate) fn new() -> Self {
        Self {
            batches: Vec::new(),
            is_last_open: false,
            max_operations: StepLimits::default().batch_operations,
            transfers: Vec::new(),
            in_flight: SequenceMap::default(),
            appends_in_flight: 0,
            requests: LookupMap::new(),
            last_id: 0,
            last_bytes: 0,
        }
    }

    pub(crate) fn set_max_operations(&mut self, count: usize) {
        self.max_operations = count;
    }

    /// Returns whether the last batch is so large that [`Self::push`] will start another.
    pub(crate) fn is_last_full(&self) -> bool {
        self.batches
            .last()
            .is_some_and(|(operations, _)| operations.len() >= self.max_operations)
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(crate) fn last_submitted(&self) -> BatchId {
        BatchId(self.last_id)
    }

    /// Returns whether `batch` and all earlier batches have completed.
    pub(crate) fn is_complete_through(&self, batch: BatchId) -> bool {
        self.in_flight
            .next_key(0)
            .is_none_or(|oldest| oldest > batch.0)
    }

    pub(crate) fn has_appends_in_flight(&self) -> bool {
        self.appends_in_flight > 0
    }

    /// Adds an operation to the open batch, or starts a new batch.
    pub(crate) fn push(&mut self, operation: StoreOperation) {
        let needs_own_batch = matches!(
            operation,
            StoreOperation::Append { .. }
                | StoreOperation::CreateSubscription { .. }
                | StoreOperation::PutFact(_)
                | StoreOperation::Commit(_)
                | StoreOperation::Prepare(_)
        );
        match self.batches.last_mut() {
            Some((operations, _)) if self.is_last_open && !needs_own_batch => {
                operations.push(operation);
            }
            _ => self.batches.push((
                vec![operation],
                Waiters {
                    continuations: Vec::new(),
                    request: None,
                },
            )),
        }
        self.is_last_open = !needs_own_batch && !self.is_last_full();
    }

    /// Starts a batch of its own for `continuation`. Without an `operation`, the caller must use
    /// [`Self::extend_last`].
    pub(crate) fn begin_batch(&mut self, operation: Option<StoreOperation>, continuation: C) {
        let waiters = Waiters {
            continuations: vec![continuation],
            request: None,
        };
        self.batches
            .push((operation.into_iter().collect(), waiters));
        self.is_last_open = false;
    }

    /// Adds an operation to the batch of the last recorded operation, so that the store applies
    /// both or neither.
    pub(crate) fn extend_last(&mut self, operation: StoreOperation) {
        if let Some((operations, _)) = self.batches.last_mut().expected() {
            operations.push(operation);
        }
        self.is_last_open = false;
    }

    /// Like [`Self::extend_last`], for any number of operations and their continuations.
    pub(crate) fn join_last(&mut self, side: SideWrites<C>) {
        for operation in side.operations {
            self.extend_last(operation);
        }
        for continuation in side.continuations {
            self.on_complete(continuation);
        }
    }

    /// Attaches `continuation` to the last unsubmitted batch that has a continuation matching
    /// `predicate`.
    pub(crate) fn join_unsubmitted(&mut self, predicate: impl Fn(&C) -> bool, continuation: C) {
        let mut lists = self
            .batches
            .iter_mut()
            .map(|(_, waiters)| &mut waiters.continuations);
        if let Some(list) = lists.rfind(|list| list.iter().any(&predicate)).expected() {
            list.push(continuation);
        }
    }

    /// Attaches a continuation to the batch of the last recorded operation.
    pub(crate) fn on_complete(&mut self, continuation: C) {
        if let Some((_, waiters)) = self.batches.last_mut().expected() {
            // Most batches have exactly one continuation.
            waiters.continuations.reserve_exact(1);
            waiters.continuations.push(continuation);
        }
    }

    /// Among the batches recorded after `since`, returns the last one that appends a message.
    pub(crate) fn append_since(&mut self, since: WriteMark) -> Option<&mut Unsubmitted<C>> {
        self.batches[since.batches..]
            .iter_mut()
            .rfind(|(_, it)| it.continuations.first().is_some_and(C::is_append))
    }

    /// Attaches `continuation` to the in-flight batch that already has a continuation matching
    /// `predicate`.
    pub(crate) fn join(&mut self, predicate: impl Fn(&C) -> bool, continuation: C) {
        let found = self
            .in_flight
            .iter()
            .find(|(_, it)| it.continuations.iter().any(&predicate))
            .map(|(id, _)| id);
        if let Some(waiters) = found.and_then(|id| self.in_flight.get_mut(id)).expected() {
            waiters.continuations.push(continuation);
        }
    }

    /// Records the `operations` that move or copy one message. They form a separate batch.
    pub(crate) fn push_transfer(&mut self, operations: Vec<StoreOperation>, continuation: C) {
        self.transfers.push((
            operations,
            Waiters {
                continuations: vec![continuation],
                request: None,
            },
        ));
    }

    /// Adds an operation that must follow everything that [`Self::push`] adds for the current
    /// input.
    pub(crate) fn push_last(&mut self, operation: StoreOperation) {
        match self.transfers.last_mut() {
            Some((operations, waiters)) if waiters.continuations.is_empty() => {
                operations.push(operation);
            }
            _ => self.transfers.push((
                vec![operation],
                Waiters {
                    continuations: Vec::new(),
                    request: None,
                },
            )),
        }
    }

    /// Closes the current batch and returns a marker for the current position. `defer_confirmation`
    /// uses the marker to find the batches that were recorded later.
    pub(crate) fn mark(&mut self) -> WriteMark {
        self.is_last_open = false;
        WriteMark {
            batches: self.batches.len(),
            transfers: self.transfers.len(),
        }
    }

    /// Defers the response to `request` until every store batch that was recorded after position
    /// `since` has completed. Returns `false` if there is nothing to wait for.
    pub(crate) fn defer_confirmation(&mut self, request: RequestId, since: WriteMark) -> bool {
        if self.mark() == since || request == RequestId::ONE_WAY {
            return false;
        }
        let mut count = 0;
        let batches = self.batches[since.batches..].iter_mut();
        for (_, waiters) in batches.chain(&mut self.transfers[since.transfers..]) {
            if !waiters
                .continuations
                .first()
                .is_some_and(C::has_own_request)
            {
                waiters.request = Some(request);
                count += 1;
            }
        }
        if count > 0 {
            self.hold(request, count);
        }
        count > 0
    }

    pub(crate) fn is_held(&self, request: RequestId) -> bool {
        self.requests.contains_key(&request)
    }

    /// Makes the response to `request` wait for `count` more calls of [`StoreWrites::count_down`].
    pub(crate) fn hold(&mut self, request: RequestId, count: usize) {
        self.requests.entry(request).or_default().0 += count;
    }

    /// Moves the recorded batches to `output`. Adjacent batches are merged if they contain only
    /// removals and have no waiters, or if they are sends of one transaction.
    pub(crate) fn submit(&mut self, output: &mut Vec<Batch>) {
        if self.batches.is_empty() && self.transfers.is_empty() {
            return;
        }
        let is_removal = |operation: &_| {
            matches!(
                operation,
                StoreOperation::Remove {
                    transaction: None,
                    ..
                }
            )
        };
        for (operations, waiters) in self.batches.drain(..).chain(take(&mut self.transfers)) {
            let is_awaited = waiters.request.is_some() || !waiters.continuations.is_empty();
            if !is_awaited
                && let Some(last) = output.last_mut()
                && !last.is_awaited
                && last.operations.len() < self.max_operations
                && last.operations.iter().chain(&operations).all(is_removal)
            {
                last.operations.extend(operations);
                continue;
            }
            let bytes = appended_bytes(&operations);
            if let Some(last) = output.last_mut()
                && last.operations.len() < self.max_operations
                && self.last_bytes + bytes <= MAX_RUN_BYTES
                && let Some(run) = self.in_flight.get_mut(last.id.0)
                && waiters.continues(run)
            {
                last.operations.extend(operations);
                run.continuations.extend(waiters.continuations);
                self.last_bytes += bytes;
                continue;
            }
            self.appends_in_flight +=
                usize::from(waiters.continuations.first().is_some_and(C::is_append));
            self.last_bytes = bytes;
            self.last_id += 1;
            let id = BatchId(self.last_id);
            self.in_flight.insert(id.0, waiters);
            output.push(Batch {
                id,
                operations,
                is_awaited,
            });
        }
    }

    /// Stops tracking a batch that the store has completed. Returns the continuations and the
    /// request that were waiting for the batch, or `None` if the batch is not in flight.
    pub(crate) fn complete(&mut self, batch: BatchId) -> Option<Waiters<C>> {
        let waiters = self.in_flight.remove(batch.0)?;
        self.appends_in_flight -=
            usize::from(waiters.continuations.first().is_some_and(C::is_append));
        Some(waiters)
    }

    /// Records that one of a request's batches has completed. Returns the request's result if no
    /// batches remain.
    pub(crate) fn count_down(
        &mut self,
        request: RequestId,
        error: Option<ProviderError>,
    ) -> Option<Result<(), ProviderError>> {
        let (remaining, first_error) = self.requests.get_mut(&request).expected()?;
        *remaining -= 1;
        *first_error = first_error.take().or(error);
        if *remaining > 0 {
            return None;
        }
        self.requests
            .remove(&request)
            .map(|(_, error)| error.map_or(Ok(()), Err))
    }
}

fn appended_bytes(operations: &[StoreOperation]) -> usize {
    let size = |operation: &StoreOperation| match operation {
        StoreOperation::Append { message, .. } => message.size(),
        _ => 0,
    };
    operations.iter().map(size).sum()
}
