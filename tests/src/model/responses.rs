//! Tracks pending requests and checks the content and timing of their responses.

use corriere_broker::machine::{BatchId, ConnectionKey, RequestId};
use corriere_broker_store::StoredId;
use corriere_core::id::Xid;
use corriere_core::provider::{Confirmation, ProviderError};

use corriere_core::Destination;

use super::{CheckResult, violation};

/// The expected response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedResponse {
    /// Success.
    Done,
    /// The request refers to a session, subscription or other resource that does not exist on its
    /// connection.
    NotFound,
    /// The destination is invalid for this operation.
    InvalidDestination,
    /// A temporary destination was created.
    Created(Destination),
    /// The send timed out waiting for memory.
    MemoryFull,
    /// The send timed out waiting for store space.
    StoreFull,
    /// An XA prepare succeeded. The flag is `true` if the transaction still needs a commit.
    Prepared(bool),
    /// The response to XA recover, which lists the ids of the prepared transactions.
    Recovered(Vec<Xid>),
    /// The broker rejects a resent message because the outcome of the original send is not known
    /// yet.
    InDoubt,
    /// The transaction was rolled back.
    RolledBack,
    /// Any error.
    AnyError,
    /// Any response is accepted because the behaviour is unspecified.
    Any,
}

impl ExpectedResponse {
    fn matches(&self, outcome: &Result<Confirmation, ProviderError>) -> bool {
        match self {
            Self::Done => matches!(outcome, Ok(Confirmation::Done)),
            // An XA branch in the wrong phase has a more specific error.
            Self::NotFound => {
                matches!(
                    outcome,
                    Err(ProviderError::NotFound { .. } | ProviderError::Xa { .. })
                )
            }
            Self::InvalidDestination => {
                matches!(outcome, Err(ProviderError::InvalidDestination { .. }))
            }
            Self::Created(destination) => {
                *outcome == Ok(Confirmation::Created(destination.clone()))
            }
            Self::StoreFull => matches!(outcome, Err(ProviderError::StoreFull { .. })),
            Self::Prepared(must_commit) => {
                *outcome
                    == Ok(Confirmation::Prepared {
                        must_commit: *must_commit,
                    })
            }
            Self::Recovered(xids) => *outcome == Ok(Confirmation::Recovered(xids.clone())),
            Self::MemoryFull => matches!(outcome, Err(ProviderError::MemoryFull { .. })),
            Self::RolledBack => matches!(outcome, Err(ProviderError::RolledBack { .. })),
            Self::InDoubt => matches!(outcome, Err(ProviderError::InDoubt { .. })),
            Self::AnyError => outcome.is_err(),
            Self::Any => true,
        }
    }
}

#[derive(Debug)]
struct PendingRequest {
    connection: ConnectionKey,
    request_id: RequestId,
    state: State,
    /// The messages that the broker may have to load before it can write the request's store batch.
    may_load: Vec<StoredId>,
    /// Whether a message in `may_load` could not be loaded. The request must then fail.
    has_failed_load: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// The broker must send this response while it processes the current input.
    Due(ExpectedResponse),
    /// The request must not complete yet.
    Blocked,
    /// The request must complete after the listed store batches are durable. It must succeed,
    /// unless one of its loads has failed.
    AfterBatches(Vec<BatchId>),
    /// The request must succeed by the time all pending message loads have finished.
    AfterLoads,
    /// The request's connection has closed, so the broker may send any response or not respond at
    /// all.
    Dropped,
}

/// The requests that have no response yet.
#[derive(Debug, Default)]
pub(super) struct PendingRequests(Vec<PendingRequest>);

impl PendingRequests {
    /// Records that the broker must answer the request with `response` while it processes the
    /// current input.
    pub(super) fn expect_now(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        response: ExpectedResponse,
    ) {
        self.set(connection, request_id, State::Due(response));
    }

    /// Expects the broker to answer the request with `response` in the current step. Does nothing
    /// if the request's connection has closed.
    pub(super) fn expect_if_connected(
        &mut self,
        request_id: RequestId,
        response: &ExpectedResponse,
    ) {
        for request in self
            .0
            .iter_mut()
            .filter(|request| request.request_id == request_id && request.state != State::Dropped)
        {
            request.state = State::Due(response.clone());
        }
    }

    /// Marks the request as blocked. Any response is a violation until another `expect_*` call sets
    /// a new expectation.
    pub(super) fn expect_pending(&mut self, connection: ConnectionKey, request_id: RequestId) {
        self.set(connection, request_id, State::Blocked);
    }

    /// Expects the request to succeed by the time the store is idle.
    pub(super) fn expect_eventually(&mut self, connection: ConnectionKey, request_id: RequestId) {
        self.set(connection, request_id, State::AfterBatches(Vec::new()));
    }

    /// Allows the latest request to wait for the loads of `messages` as well.
    pub(super) fn allow_loads(&mut self, messages: Vec<StoredId>) {
        if let Some(request) = self.0.last_mut() {
            request.may_load = messages;
        }
    }

    /// Expects an error for each request that waits for the load of `stored`.
    pub(super) fn fail_load(&mut self, stored: StoredId) {
        for request in &mut self.0 {
            request.has_failed_load |= request.may_load.contains(&stored);
        }
    }

    /// Records that the request must succeed by the time the store has finished loading all
    /// requested messages.
    pub(super) fn expect_after_loads(&mut self, connection: ConnectionKey, request_id: RequestId) {
        self.set(connection, request_id, State::AfterLoads);
    }

    /// Records that the broker must not respond to the request until store batch `batch` has
    /// completed.
    pub(super) fn wait_for(&mut self, request_id: RequestId, batch: BatchId) {
        for request in self
            .0
            .iter_mut()
            .filter(|request| request.request_id == request_id)
        {
            if let State::AfterBatches(batches) = &mut request.state {
                batches.push(batch);
            }
        }
    }

    /// Records that `batch` has completed.
    pub(super) fn complete(&mut self, batch: BatchId) {
        for request in &mut self.0 {
            if let State::AfterBatches(batches) = &mut request.state {
                batches.retain(|waiting| *waiting != batch);
            }
        }
    }

    /// Drops all pending requests, as a crash does.
    pub(super) fn forget_all(&mut self) {
        self.0.clear();
    }

    /// Allows the broker to leave the pending requests of `connection` unanswered, because the
    /// connection has closed.
    pub(super) fn forget(&mut self, connection: ConnectionKey) {
        for request in self
            .0
            .iter_mut()
            .filter(|request| request.connection == connection)
        {
            request.state = State::Dropped;
        }
    }

    /// Checks that `outcome` is the response expected for `request_id`, and stops tracking the
    /// request.
    pub(super) fn check_response(
        &mut self,
        request_id: RequestId,
        outcome: &Result<Confirmation, ProviderError>,
    ) -> CheckResult {
        let Some(index) = self
            .0
            .iter()
            .position(|request| request.request_id == request_id)
        else {
            violation!("duplicate or unsolicited response to {request_id:?}: {outcome:?}");
        };

        let request = self.0.remove(index);
        match request.state {
            State::Due(response) if !response.matches(outcome) => {
                violation!("{request_id:?}: expected {response:?}, got {outcome:?}");
            }
            State::Blocked => violation!("{request_id:?} completed too early: {outcome:?}"),
            State::AfterBatches(batches) if !batches.is_empty() => {
                violation!("{request_id:?} completed before batches {batches:?}: {outcome:?}");
            }
            State::AfterBatches(_) if request.has_failed_load => match outcome {
                Err(ProviderError::Store { .. }) => Ok(()),
                _ => violation!("{request_id:?}: expected a store error, got {outcome:?}"),
            },
            State::AfterBatches(_) | State::AfterLoads if outcome.is_err() => {
                violation!("{request_id:?}: expected success, got {outcome:?}");
            }
            State::Due(_) | State::AfterBatches(_) | State::AfterLoads | State::Dropped => Ok(()),
        }
    }

    /// Checks that the broker has sent every response that was due for the input it just processed.
    /// `is_idle` means that no store write is pending, and `is_loading` that a message load is in
    /// flight.
    pub(super) fn check(&self, is_idle: bool, is_loading: bool) -> CheckResult {
        for request in &self.0 {
            match &request.state {
                State::Due(response) => violation!(
                    "{:?}: expected {response:?} in this step, got no response",
                    request.request_id
                ),
                State::AfterBatches(_)
                    if is_idle && (request.may_load.is_empty() || !is_loading) =>
                {
                    violation!(
                        "{:?} is still pending although the store is idle",
                        request.request_id
                    );
                }
                State::AfterLoads if !is_loading => {
                    violation!(
                        "{:?} is still pending although no load is in flight",
                        request.request_id
                    );
                }
                State::Blocked | State::AfterBatches(_) | State::AfterLoads | State::Dropped => {}
            }
        }
        Ok(())
    }

    pub(super) fn all_completed(&self) -> bool {
        self.0.iter().all(|request| request.state == State::Dropped)
    }

    fn set(&mut self, connection: ConnectionKey, request_id: RequestId, state: State) {
        self.0.retain(|request| request.request_id != request_id);
        self.0.push(PendingRequest {
            connection,
            request_id,
            state,
            may_load: Vec::new(),
            has_failed_load: false,
        });
    }
}
