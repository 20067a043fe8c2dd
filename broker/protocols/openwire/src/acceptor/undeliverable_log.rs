//! Suppresses repeated warnings about messages that cannot be encoded for a consumer.

use std::collections::HashSet;

use corriere_core::MessageId;

/// Maximum number of message ids to remember per consumer. This bounds memory use when a DLQ is
/// full of undeliverable messages.
const MAX_TRACKED_IDS: usize = 1_024;

/// The ids of undeliverable messages that have already been logged. This prevents repeated warnings
/// when a DLQ dispatches the same message again.
#[derive(Debug, Default)]
pub(super) struct UndeliverableLog(HashSet<MessageId>);

impl UndeliverableLog {
    /// Records a message id. Returns `true` if the id has not been seen before, in which case the
    /// caller should log a warning. Always returns `true` for a message without an id.
    pub(super) fn should_warn(&mut self, id: Option<&MessageId>) -> bool {
        let Some(id) = id else { return true };
        if self.0.contains(id) {
            return false;
        }
        if self.0.len() >= MAX_TRACKED_IDS {
            // Some warnings will repeat, which is acceptable at this volume.
            self.0.clear();
        }
        self.0.insert(id.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(sequence: usize) -> MessageId {
        MessageId::new("ID:p".into(), sequence.try_into().unwrap())
    }

    #[test]
    fn warning_is_logged_once_per_undeliverable_message_until_the_id_cache_is_full() {
        let mut log = UndeliverableLog::default();
        for round in 0..3 {
            for sequence in 0..MAX_TRACKED_IDS {
                assert_eq!(
                    log.should_warn(Some(&id(sequence))),
                    round == 0,
                    "{sequence}"
                );
            }
        }
        assert!(log.should_warn(None) && log.should_warn(None));
        assert!(
            log.should_warn(Some(&id(MAX_TRACKED_IDS)))
                && !log.should_warn(Some(&id(MAX_TRACKED_IDS)))
        );
        assert_eq!(log.0.len(), 1);
    }
}
