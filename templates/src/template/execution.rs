//! Lets the template calls inside [`execute`](super::JmsTemplate::execute) join its transaction.
//!
//! The session of an `execute` does not become the task's current session. Inside a handler, the
//! other templates must still find the handler's transaction.

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{ConnectionFactory, Session};

use super::Propagation;

tokio::task_local! {
    /// The enclosing calls of `execute` that have begun a transaction, outermost first.
    static EXECUTIONS: Vec<Execution>;
}

#[derive(Clone)]
struct Execution {
    session: Session,
    /// The propagation of the template whose `execute` this is.
    propagation: Propagation,
}

/// Runs the `callback` of an `execute` that has begun a transaction on `session`.
pub(super) fn scope<F: Future>(
    session: Session,
    propagation: Propagation,
    callback: F,
) -> impl Future<Output = F::Output> {
    let mut executions = EXECUTIONS.try_with(Vec::clone).unwrap_or_default();
    executions.push(Execution {
        session,
        propagation,
    });
    EXECUTIONS.scope(executions, callback)
}

/// Returns whether the caller runs inside the transaction of an `execute`.
pub(super) fn is_running() -> bool {
    EXECUTIONS.try_with(|_| ()).is_ok()
}

/// Returns the session of the enclosing `execute` that a template joins, if there is one.
#[inline]
pub(super) fn session_for(
    factory: &ConnectionFactory,
    propagation: Propagation,
) -> Option<Session> {
    let can_join = |execution: &&Execution| {
        if propagation.is_detached() {
            execution.propagation == propagation
        } else {
            execution.session.connection().factory().is_same(factory)
        }
    };
    EXECUTIONS
        .try_with(|executions| Some(executions.iter().find(can_join)?.session.clone()))
        .ok()?
}
