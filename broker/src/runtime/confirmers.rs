//! Tracks the confirmers of pending commands. A confirmer is the handle through which the broker sends a
//! command's result to the waiting client.

use std::collections::{BTreeMap, BTreeSet};

use corriere_core::provider::Confirmer;

use crate::machine::{ConnectionKey, RequestId};

/// The confirmers of commands that have no result yet, indexed by request id and by connection.
///
/// Never complete or drop a confirmer while holding the broker lock, because doing so calls a waker, which
/// can run arbitrary code.
#[derive(Debug, Default)]
pub(crate) struct Confirmers {
    by_request: BTreeMap<RequestId, (ConnectionKey, Confirmer)>,
    by_connection: BTreeSet<(ConnectionKey, RequestId)>,
}

impl Confirmers {
    pub(crate) fn insert(&mut self, connection: ConnectionKey, request_id: RequestId, confirmer: Confirmer) {
        self.by_request.insert(request_id, (connection, confirmer));
        self.by_connection.insert((connection, request_id));
    }

    pub(crate) fn take(&mut self, request_id: RequestId) -> Option<Confirmer> {
        let (connection, confirmer) = self.by_request.remove(&request_id)?;
        self.by_connection.remove(&(connection, request_id));
        Some(confirmer)
    }

    pub(crate) fn take_for_connection(&mut self, connection: ConnectionKey) -> Vec<Confirmer> {
        let range = (connection, RequestId(0))..=(connection, RequestId(u64::MAX));
        let request_ids: Vec<_> =
            self.by_connection.range(range).map(|(_, request_id)| *request_id).collect();
        request_ids.into_iter().filter_map(|request_id| self.take(request_id)).collect()
    }

    pub(crate) fn take_all(&mut self) -> Vec<Confirmer> {
        self.by_connection.clear();
        std::mem::take(&mut self.by_request).into_values().map(|(_, confirmer)| confirmer).collect()
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::provider::Receipt;

    use super::*;

    #[test]
    fn removing_the_confirmers_of_a_connection_does_not_affect_other_connections() {
        let mut confirmers = Confirmers::default();
        for request_id in 1..=6 {
            let (confirmer, _receipt) = Receipt::pending();
            confirmers.insert(ConnectionKey(1 + request_id % 3), RequestId(request_id), confirmer);
        }
        assert!(confirmers.take(RequestId(4)).is_some());
        assert!(confirmers.take(RequestId(4)).is_none());
        assert_eq!(
            confirmers.take_for_connection(ConnectionKey(2)).len(),
            1,
            "only request 1 should remain for this connection"
        );
        assert_eq!(confirmers.take_all().len(), 4);
        assert!(confirmers.by_connection.is_empty());
    }
}
