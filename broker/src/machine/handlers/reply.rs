//! Answers the requests of clients and operators.

use corriere_core::provider::{Confirmation, ProviderError};

use crate::machine::ids::RequestId;
use crate::machine::state::Machine;
use crate::machine::store_writes::WriteMark;

/// When to send the reply to a successful command.
pub(super) enum Reply {
    Now(Confirmation),
    /// Reply after the command's store writes complete.
    WhenStored,
    /// The handler sends the reply itself.
    Deferred,
}

impl Machine {
    /// Sends the response to a client command or an admin request.
    pub(super) fn confirm(
        &mut self,
        request: RequestId,
        result: Result<Confirmation, ProviderError>,
    ) {
        if let Some(counts) = self.transfers.finish_request(request) {
            self.context
                .effects()
                .admin_results
                .push((request, result.map(|_| counts)));
        } else if request != RequestId::ONE_WAY {
            self.context.effects().confirmations.push((request, result));
        }
    }

    /// Replies to `request` once every store write issued after `since` has completed. Replies
    /// immediately if there are no such writes.
    pub(super) fn confirm_when_stored(&mut self, request: RequestId, since: WriteMark) {
        if self
            .late_states
            .hold(request, self.context.limits().delivery_states)
        {
            self.writes.hold(request, 1);
        }
        if !self.writes.defer_confirmation(request, since) && !self.writes.is_held(request) {
            self.confirm(request, Ok(Confirmation::Done));
        }
    }
}
