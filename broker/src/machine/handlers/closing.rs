//! Closes a session or connection that has too many parts for one step.
//!
//! The parts are closed one at a time, as the client could have done itself, while its later inputs wait. The ordinary
//! close then finds almost nothing left.

use corriere_core::SessionId;
use corriere_core::provider::{Cause, ProviderError};

use crate::machine::advisories::EndpointKey;
use crate::machine::budget::{CLOSE_COST, MESSAGE_COST};
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, ConsumerKey};
use crate::machine::settlements::{Closing, Scope, Task};
use crate::machine::state::Machine;

/// The most sessions, producers, consumers, transactions, blocked sends and temporary destinations that are closed in
/// the step of the request. The consumers can have as many queues together.
const MAX_PARTS: usize = 1_024;

impl Machine {
    /// Closes `scope`, in later steps if it is large.
    pub(super) fn close(&mut self, connection: ConnectionKey, scope: Scope, cause: Cause) {
        let closing = Closing { connection, scope, cause };
        if self.count_parts(connection, scope) > MAX_PARTS || self.count_queues(connection, scope) > MAX_PARTS
        {
            self.postpone_task(connection, Task::Close(Box::new(closing)));
        } else {
            self.finish_closing(&closing);
        }
    }

    /// Counts the parts of `scope`, but may stop once they exceed [`MAX_PARTS`].
    fn count_parts(&self, connection: ConnectionKey, scope: Scope) -> usize {
        if let Scope::Session(session) = scope {
            return self.clients.session_size(connection, session);
        }
        let sessions = self.clients.sessions_of(connection).take(MAX_PARTS + 1);
        sessions.map(|session| 1 + self.clients.session_size(connection, session)).sum::<usize>()
            + self.transactions.abortable_of(connection).take(MAX_PARTS + 1).count()
            + self.transactions.branches_of(connection).take(MAX_PARTS + 1).count()
            + self.admission.sends_from(connection).take(MAX_PARTS + 1).count()
            + self.destinations.temporaries_of(connection).take(MAX_PARTS + 1).count()
    }

    fn count_queues(&self, connection: ConnectionKey, scope: Scope) -> usize {
        if let Scope::Session(session) = scope {
            return self.clients.session_queues(connection, session);
        }
        self.clients
            .sessions_of(connection)
            .map(|session| self.clients.session_queues(connection, session))
            .sum()
    }

    /// Closes parts until the budget is spent. Returns `true` if the whole scope is closed.
    pub(super) fn continue_closing(&mut self, closing: &Closing) -> bool {
        while !self.context.budget().is_spent_for_settlement() {
            self.context.budget().charge_settlement(CLOSE_COST);
            if !self.close_next_part(closing) {
                self.finish_closing(closing);
                return true;
            }
        }
        false
    }

    fn finish_closing(&mut self, Closing { connection, scope, cause }: &Closing) {
        match scope {
            // An eviction may have closed the session in the meantime.
            Scope::Session(session) => {
                if self.clients.check_session(*connection, *session).is_ok() {
                    self.close_session(*connection, *session, cause);
                }
            }
            Scope::Client => self.release_departed_client(*connection, cause),
            Scope::Connection => self.close_connection(*connection, cause),
            Scope::Evicted => {
                self.flag_open_consumers(*connection);
                self.close_connection(*connection, cause);
            }
        }
    }

    /// Returns `false` if no part is left.
    fn close_next_part(&mut self, closing: &Closing) -> bool {
        let connection = closing.connection;
        match closing.scope {
            Scope::Session(session) => self.close_next_of_session(closing, session),
            Scope::Client => {
                self.abort_next_transaction(closing)
                    || self.leave_next_branch(closing)
                    || self.remove_next_temporary(connection)
            }
            Scope::Connection | Scope::Evicted => {
                self.abort_next_transaction(closing)
                    || self.reject_next_send(connection)
                    || self.leave_next_branch(closing)
                    || self.close_next_of_sessions(closing)
                    || self.remove_next_temporary(connection)
            }
        }
    }

    fn abort_next_transaction(&mut self, closing: &Closing) -> bool {
        let Some(key) = self.transactions.abortable_of(closing.connection).next().cloned() else {
            return false;
        };
        self.abort_transaction(closing.connection, &key, Some(&closing.cause));
        true
    }

    fn leave_next_branch(&mut self, closing: &Closing) -> bool {
        let Some(id) = self.transactions.branches_of(closing.connection).next().cloned() else {
            return false;
        };
        if let Some(key) = self.transactions.leave_branch(closing.connection, id) {
            self.abort_transaction(closing.connection, &key, Some(&closing.cause));
        }
        true
    }

    fn reject_next_send(&mut self, connection: ConnectionKey) -> bool {
        let Some(number) = self.admission.last_send_from(connection) else { return false };
        self.reject_blocked_send(number, &ProviderError::ConnectionLost);
        true
    }

    fn close_next_of_sessions(&mut self, closing: &Closing) -> bool {
        let Some(session) = self.clients.first_session(closing.connection) else { return false };
        if !self.close_next_of_session(closing, session) {
            self.close_session(closing.connection, session, &closing.cause);
        }
        true
    }

    fn close_next_of_session(&mut self, closing: &Closing, session: SessionId) -> bool {
        if let Some(producer) = self.clients.pop_producer(closing.connection, session) {
            self.advisories.close(EndpointKey::Producer(producer));
            return true;
        }
        let Some(key) = self.clients.pop_consumer(closing.connection, session) else { return false };
        if !self.clients.close_browser(key) {
            self.abort_closing_consumer(closing, key);
        }
        true
    }

    fn abort_closing_consumer(&mut self, closing: &Closing, key: ConsumerKey) {
        let Some(consumer) = self.clients.consumer(key).expected() else { return };
        let is_open = !consumer.is_closed();
        // The returned messages must not go to the consumers that are closed next.
        if consumer.has_unacked() {
            self.pause_queues_of(key);
        }
        if matches!(closing.scope, Scope::Evicted) && is_open {
            self.flag_possibly_delivered(key);
        }
        self.abort_consumer(key, &closing.cause);
    }

    fn remove_next_temporary(&mut self, connection: ConnectionKey) -> bool {
        let Some(destination) = self.destinations.temporaries_of(connection).next().cloned() else {
            return false;
        };
        let before = self.context.effects().notifications.len();
        self.remove_temporary(connection, &destination);
        let notified = self.context.effects().notifications.len() - before;
        self.context.budget().charge_settlement(MESSAGE_COST * notified as u64);
        true
    }
}
