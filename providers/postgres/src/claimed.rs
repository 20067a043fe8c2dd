//! Acknowledges messages in the application's own transaction.
//!
//! Acknowledging should not add round trips to a handler's transaction, so this module runs no
//! statement itself. It returns statements without parameters, which the caller sends together with
//! its `BEGIN` and its `COMMIT`.

use std::fmt;
use std::sync::Arc;

use corriere_core::Delivery;

use crate::claim::Claim;
use crate::client::Client;
use crate::failure::LEASE_ENDED;
use crate::settings::Settings;

/// The SQLSTATEs that `queue_enlist` raises when it refuses a transaction. It can also raise
/// [`LEASE_ENDED`].
const ALREADY_HANDLED: &str = "CQ003";
const CANNOT_DELETE: &str = "CQ004";

/// The claimed rows of the messages that one handler call processes.
pub struct Claimed {
    settings: Arc<Settings>,
    client: Arc<Client>,
    claims: Vec<Arc<Claim>>,
    /// The ids of the rows that an earlier attempt may have deleted.
    redelivered: Vec<i64>,
    is_complete: bool,
}

/// The reason why a statement of [`Claimed`] has failed its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The lease has ended, so another consumer may have one of the messages by now.
    LeaseLost,
    /// An earlier attempt has committed, although it seemed to fail.
    AlreadyHandled,
    /// The transaction must delete its messages, but its isolation level is not `READ COMMITTED`.
    /// The deletion would conflict with unrelated transactions.
    CannotDelete,
}

impl Claimed {
    pub(crate) fn new(
        settings: Arc<Settings>,
        client: Arc<Client>,
        deliveries: &[Delivery],
    ) -> Self {
        let mut claims = Vec::new();
        let mut redelivered = Vec::new();
        for delivery in deliveries {
            let Some(claim) = client.claims.find(delivery) else {
                continue;
            };
            if delivery.headers().redelivered() {
                redelivered.push(claim.id);
            }
            claims.push(claim);
        }
        Self {
            settings,
            client,
            is_complete: claims.len() == deliveries.len(),
            claims,
            redelivered,
        }
    }

    /// Returns whether the row of every message is known.
    ///
    /// A retried dead letter has no known row. The row is also unknown if two subscriptions on one
    /// connection have received the same message, because the two copies cannot be told apart.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Returns whether the connection has ended, so that the messages will be delivered again.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.client.context.has_ended()
    }

    /// Returns an SQL expression that marks the current transaction as the handler of these
    /// messages.
    ///
    /// The mark lets the messages' next consumer end the transaction instead of waiting for its
    /// locks. Evaluate the expression before the transaction takes any lock. It evaluates to true,
    /// and writes nothing.
    #[must_use]
    pub fn enlist_sql(&self, must_delete: bool) -> String {
        // Lock only the first message. One lock for each message of a batch could fill the server's
        // lock table.
        let first = match self.claims.first() {
            Some(claim) => format!("{}, {}", claim.id, claim.consumer),
            None => "NULL, NULL".to_owned(),
        };
        let function = self.settings.namespace().qualified("queue_enlist");
        let redelivered = array(self.redelivered.iter().copied());
        format!(
            "{function}({}, {first}, {redelivered}, {must_delete})",
            self.client.id
        )
    }

    /// Returns a statement that deletes the messages, provided that this process still has their
    /// lease.
    ///
    /// Run the statement just before the commit, because nobody can take the messages over while
    /// their rows are locked.
    ///
    /// The statement returns one row if it has deleted the messages. If `must_delete` is `false`,
    /// it deletes them only in a `READ COMMITTED` transaction. The caller must still acknowledge
    /// the deliveries afterwards, which deletes any rows that are left.
    #[must_use]
    pub fn delete_sql(&self, must_delete: bool) -> String {
        let function = self.settings.namespace().qualified("queue_acknowledge");
        let ids = array(self.claims.iter().map(|claim| claim.id));
        let consumers = array(self.claims.iter().map(|claim| claim.consumer));
        let condition = if must_delete {
            ""
        } else {
            " WHERE current_setting('transaction_isolation') = 'read committed'"
        };
        format!("SELECT {function}({ids}, {consumers}){condition}")
    }

    /// Records that the deletion has committed, so that acknowledging the messages writes nothing.
    pub fn on_deleted(&self) {
        for claim in &self.claims {
            claim.mark_deleted();
        }
    }

    /// Returns the refusal that `error` stands for, or `None` for any other error.
    ///
    /// If the lease is lost, this method also ends the connection. The connection must not continue
    /// with messages that it no longer owns.
    #[must_use]
    pub fn on_error(&self, error: &sqlx::Error) -> Option<Refusal> {
        match &*error.as_database_error()?.code()? {
            LEASE_ENDED => {
                self.client.context.fail("its lease on a message has ended");
                Some(Refusal::LeaseLost)
            }
            ALREADY_HANDLED => Some(Refusal::AlreadyHandled),
            CANNOT_DELETE => Some(Refusal::CannotDelete),
            _ => None,
        }
    }
}

impl fmt::Debug for Claimed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Claimed").field(&self.claims).finish()
    }
}

/// Returns the SQL literal of an array.
fn array(numbers: impl Iterator<Item = i64>) -> String {
    let numbers = Vec::from_iter(numbers.map(|number| number.to_string()));
    format!("'{{{}}}'", numbers.join(","))
}
