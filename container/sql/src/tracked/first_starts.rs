//! Records the first attempts of several workers with one statement on PostgreSQL.

use std::collections::HashMap;
use std::fmt;
use std::mem::take;
use std::time::Duration;

use parking_lot::Mutex;
use sqlx::any::AnyRow;
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::time::timeout;

use super::Tracked;
use crate::database::{columns, placeholders};
use crate::job_tables::MAX_IDS;

/// How long a worker waits for another worker's statement, which may be on a dead connection.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The starts that arrive while another start is being written.
#[derive(Default)]
pub(crate) struct FirstStarts {
    waiting: Mutex<HashMap<String, oneshot::Sender<AnyRow>>>,
    turn: tokio::sync::Mutex<()>,
}

impl fmt::Debug for FirstStarts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FirstStarts").finish_non_exhaustive()
    }
}

impl Tracked {
    /// Marks the row `id` as running its first attempt, together with those of other workers.
    ///
    /// Returns `None` if the caller must do that alone, such as for a locked or a cancelled row.
    pub(super) async fn mark_first_start(&self, id: &str) -> sqlx::Result<Option<AnyRow>> {
        let FirstStarts { waiting, turn } = &self.first_starts;
        let (sender, mut row) = oneshot::channel();
        waiting.lock().insert(id.to_owned(), sender);

        let Ok(_turn) = timeout(MAX_WAIT, turn.lock()).await else {
            waiting.lock().remove(id);
            return Ok(None);
        };
        match row.try_recv() {
            Err(TryRecvError::Empty) => {}
            answer => return Ok(answer.ok()),
        }

        let mut senders = take(&mut *waiting.lock());
        senders.retain(|_, sender| !sender.is_closed());
        let ids = Vec::from_iter(senders.keys().cloned());
        for ids in ids.chunks(MAX_IDS) {
            // A row that a user's transaction has locked must hold back only its own worker.
            let unlocked = format!(
                "id = ANY (ARRAY (SELECT id FROM corriere_tracked WHERE id IN ({}) \
                 FOR UPDATE SKIP LOCKED))",
                placeholders(ids.len())
            );
            let update = self.update_to_running(&unlocked, 1, false).bind_all(ids);
            for marked in self.fetch(&update).await? {
                if let Some(sender) = senders.remove(&columns::text(&marked, 0)?) {
                    _ = sender.send(marked);
                }
            }
        }
        Ok(row.try_recv().ok())
    }
}
