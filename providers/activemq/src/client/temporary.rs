//! Client support for temporary destinations, including the advisories that announce their creation
//! and deletion.

use std::sync::Arc;

use corriere_core::Destination;
use corriere_core::provider::{Confirmation, ProviderError, Receipt};

use super::error::RequestContext;
use super::state::{PendingAction, State};
use crate::codec::structures::{
    ConsumerId, ConsumerInfo, Destination as WireDestination, DestinationInfo, DestinationOperation,
};

/// The id of the implicit session that every OpenWire connection has.
const DEFAULT_SESSION: i64 = -1;
/// Prefetch size of the advisory consumer. Advisories are acknowledged as soon as they arrive.
const ADVISORY_PREFETCH: i32 = 1_000;
const ADVISORY_TOPICS: &str = "ActiveMQ.Advisory.TempQueue,ActiveMQ.Advisory.TempTopic";

impl State {
    pub(super) fn delete_destination(
        &mut self,
        destination: &Destination,
    ) -> Result<Receipt, ProviderError> {
        // ActiveMQ relies on clients not to delete a temporary destination that still has a
        // consumer.
        let wire_destination = WireDestination::from(destination);
        if self.subscriptions.values().any(|subscription| {
            subscription.is_open() && subscription.destination == wire_destination
        }) {
            return Err(ProviderError::InvalidDestination {
                destination: destination.to_string(),
                reason: "destination still has a consumer; close the consumer first".to_owned(),
            });
        }
        Ok(self.change_temporary(destination, DestinationOperation::Remove))
    }

    pub(super) fn change_temporary(
        &mut self,
        destination: &Destination,
        operation: DestinationOperation,
    ) -> Receipt {
        let info = DestinationInfo {
            response_required: true,
            connection_id: Some(self.peer.connection.clone()),
            destination: Some(WireDestination::from(destination)),
            operation_type: operation,
            ..DestinationInfo::default()
        };
        let confirmation = match operation {
            DestinationOperation::Add => Confirmation::Created(destination.clone()),
            DestinationOperation::Remove => Confirmation::Done,
        };
        self.request(
            info,
            RequestContext::Destination(destination.to_string()),
            PendingAction::Confirm(confirmation),
        )
    }

    pub(super) fn watch_events(&mut self) -> Receipt {
        let info = ConsumerInfo {
            response_required: true,
            consumer_id: self.advisory_consumer(),
            destination: Some(advisory_topics()),
            prefetch_size: ADVISORY_PREFETCH,
            // Advisories for existing destinations should arrive before the response.
            dispatch_async: false,
            ..ConsumerInfo::default()
        };
        self.request(info, RequestContext::Other, PendingAction::WatchStarted)
    }

    /// Returns the id of the connection's internal advisory consumer.
    pub(super) fn advisory_consumer(&self) -> ConsumerId {
        let connection_id = Arc::clone(&self.peer.connection.value);
        ConsumerId {
            connection_id,
            session_id: DEFAULT_SESSION,
            value: 1,
        }
    }
}

/// Returns the composite advisory topic for temporary queues and topics.
pub(super) fn advisory_topics() -> WireDestination {
    WireDestination::new(corriere_core::DestinationKind::Topic, ADVISORY_TOPICS)
}
