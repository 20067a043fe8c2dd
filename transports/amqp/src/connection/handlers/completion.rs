//! Handles the provider's confirmations of sends, commits, settlements and drain requests.

use corriere_core::provider::Receipt;
use futures_util::FutureExt;

use crate::connection::receipts::Operation;
use crate::connection::state::Connection;
use crate::error::{Error, Result};

impl Connection {
    /// Finishes `operation` now if `receipt` is already complete, and otherwise stores it until the receipt
    /// completes.
    pub(super) fn track(&mut self, operation: Operation, mut receipt: Receipt) -> Result<()> {
        match (&mut receipt).now_or_never() {
            Some(result) => self.complete(operation, result.map(drop).map_err(Error::from))?,
            None => self.receipts.push(operation, receipt),
        }
        Ok(())
    }

    pub(in crate::connection) fn complete(&mut self, operation: Operation, result: Result<()>) -> Result<()> {
        let result = Error::unless_fatal(result)?;
        match operation {
            Operation::Send(delivery, _) => self.finish_incoming(delivery, result),
            Operation::Declare(delivery, number) => self.finish_declare(delivery, number, result),
            Operation::Commit(delivery, transaction) => self.finish_commit(delivery, transaction, result),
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
