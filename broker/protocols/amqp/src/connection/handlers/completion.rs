//! Handles the provider's confirmations of sends, commits, settlements and drain requests.

use corriere_broker_net::driver::{Cost, Outcome};
use corriere_core::provider::Receipt;
use futures_util::FutureExt;

use crate::connection::operation::Operation;
use crate::connection::state::Connection;
use crate::error::{Error, Result};

impl Connection {
    /// Finishes `operation` now if `receipt` is already complete, and otherwise stores it until the
    /// receipt completes.
    pub(super) fn track(&mut self, operation: Operation, receipt: Receipt) -> Result<()> {
        self.track_with_cost(operation, receipt, Cost::default())
    }

    pub(super) fn track_with_cost(
        &mut self,
        operation: Operation,
        mut receipt: Receipt,
        cost: Cost,
    ) -> Result<()> {
        match (&mut receipt).now_or_never() {
            Some(outcome) => self.complete(operation, outcome)?,
            None => self.driver.track(operation, receipt, cost),
        }
        Ok(())
    }

    pub(in crate::connection) fn complete(
        &mut self,
        operation: Operation,
        outcome: Outcome,
    ) -> Result<()> {
        let result = Error::unless_fatal(outcome.map(drop).map_err(Error::from))?;
        match operation {
            Operation::Send(delivery) => self.finish_incoming(delivery, result),
            Operation::Declare(delivery, number) => self.finish_declare(delivery, number, result),
            Operation::Commit(delivery, transaction) => {
                self.finish_commit(delivery, transaction, result)
            }
            Operation::Settle(delivery, outcome) => {
                result.and_then(|()| self.confirm_outcome(delivery, outcome))
            }
            Operation::Drain(id) => {
                // The provider dispatches the messages before it completes the command.
                self.receive_inbound()?;
                if let Some(consumer) = self.schedule(id) {
                    consumer.on_revoked();
                }
                Ok(())
            }
        }
    }
}
