//! The open local transactions of a connection (AMQP 1.0, part 4).

use std::collections::BTreeMap;

use corriere_core::{ProducerId, TransactionId};
use fe2o3_amqp_types::messaging::Outcome;
use serde_amqp::primitives::Binary;

use super::session::Delivery;
use crate::error::{Condition, Error, Result};

const MAX_OPEN_TRANSACTIONS: usize = 4_096;

/// A sequence number that identifies a transaction within its connection. The first transaction is
/// number 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TransactionNumber(u64);

impl TransactionNumber {
    /// Parses a `txn-id`. A malformed id is parsed as a number that matches no transaction.
    pub(super) fn parse(id: &[u8]) -> Self {
        Self(id.try_into().map_or(0, u64::from_be_bytes))
    }

    pub(super) fn to_binary(self) -> Binary {
        Binary::from(self.0.to_be_bytes().to_vec())
    }

    pub(super) fn id(self) -> TransactionId {
        TransactionId::Local(self.0)
    }
}

pub(super) struct Transaction {
    /// The link that declared the transaction.
    coordinator: ProducerId,
    /// The outcomes that take effect when the transaction commits.
    pub(super) outcomes: Vec<(Delivery, Outcome)>,
    /// The error of a send that never reached the provider, which makes the transaction
    /// rollback-only.
    pub(super) failure: Option<Error>,
}

#[derive(Default)]
pub(super) struct Transactions {
    open: BTreeMap<TransactionNumber, Transaction>,
    last_number: u64,
}

impl Transactions {
    pub(super) fn declare(&mut self, coordinator: ProducerId) -> Result<TransactionNumber> {
        if self.open.len() >= MAX_OPEN_TRANSACTIONS {
            return Err(Condition::RESOURCE_LIMIT_EXCEEDED.error(format_args!(
                "a connection can have at most {MAX_OPEN_TRANSACTIONS} open transactions"
            )));
        }
        self.last_number += 1;
        let number = TransactionNumber(self.last_number);
        self.open.insert(
            number,
            Transaction {
                coordinator,
                outcomes: Vec::new(),
                failure: None,
            },
        );
        Ok(number)
    }

    pub(super) fn get(&mut self, number: TransactionNumber) -> Result<&mut Transaction> {
        self.open.get_mut(&number).ok_or_else(unknown)
    }

    pub(super) fn set_rollback_only(&mut self, number: Option<TransactionNumber>, error: &Error) {
        if let Some(transaction) = number.and_then(|number| self.open.get_mut(&number)) {
            transaction.failure.get_or_insert_with(|| error.clone());
        }
    }

    pub(super) fn remove(&mut self, number: TransactionNumber) -> Result<Transaction> {
        self.open.remove(&number).ok_or_else(unknown)
    }

    pub(super) fn remove_declared_by(
        &mut self,
        coordinator: ProducerId,
    ) -> Vec<(TransactionNumber, Transaction)> {
        self.open
            .extract_if(.., |_, transaction| transaction.coordinator == coordinator)
            .collect()
    }
}

fn unknown() -> Error {
    Condition::UNKNOWN_TRANSACTION.error("the transaction was never declared or has already ended")
}
