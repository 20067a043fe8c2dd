//! Declares, commits and rolls back transactions (AMQP 1.0, part 4).

use corriere_broker_net::driver::Cost;
use corriere_core::provider::{AcceptorCommand, Cause, Command};
use fe2o3_amqp_types::messaging::Outcome;
use fe2o3_amqp_types::transaction::Declared;

use crate::codec::{Descriptor, Encoded, Value};
use crate::connection::operation::Operation;
use crate::connection::producer::IncomingDelivery;
use crate::connection::session::Delivery;
use crate::connection::state::Connection;
use crate::connection::transactions::{Transaction, TransactionNumber};
use crate::error::{Condition, Result};
use crate::message::Sections;

const DECLARE: Descriptor = Descriptor(0x31, "amqp:declare:list");
const DISCHARGE: Descriptor = Descriptor(0x32, "amqp:discharge:list");

enum Request {
    Declare,
    Commit(TransactionNumber),
    Rollback(TransactionNumber),
}

impl Request {
    fn parse(message: &[u8]) -> Result<Self> {
        let body = Sections::parse(message)?.body_value();
        let fields_of = |descriptor| body?.described_as(descriptor).map(Encoded::value);
        if let Some(Value::List(mut fields)) = fields_of(DECLARE) {
            return match fields.field("global-id", Some)? {
                Some(_) => Err(Condition::NOT_IMPLEMENTED
                    .error("distributed transactions are not supported over AMQP")),
                None => Ok(Self::Declare),
            };
        }

        if let Some(Value::List(mut fields)) = fields_of(DISCHARGE)
            && let Some(Value::Binary(id)) = fields.field("txn-id", Some)?
        {
            let (number, fail) = (
                TransactionNumber::parse(id),
                fields.field("fail", Value::boolean)?,
            );
            return Ok(if fail == Some(true) {
                Self::Rollback(number)
            } else {
                Self::Commit(number)
            });
        }
        Err(Condition::DECODE_ERROR
            .error("a message to the coordinator must contain `declare` or `discharge`"))
    }
}

impl Connection {
    /// Handles a message that the client sent to the transaction coordinator to declare or
    /// discharge a transaction.
    pub(super) fn coordinate(&mut self, delivery: IncomingDelivery, message: &[u8]) -> Result<()> {
        let result = match Request::parse(message) {
            Ok(Request::Declare) => match self.transactions.declare(delivery.producer) {
                Ok(number) => {
                    let receipt = self.upstream.submit(Command::Begin {
                        transaction: number.id(),
                    });
                    return self.track(Operation::Declare(delivery, number), receipt);
                }
                Err(error) => Err(error),
            },
            Ok(Request::Commit(number)) => match self.transactions.remove(number) {
                Ok(transaction) => return self.commit(delivery, number, transaction),
                Err(error) => Err(error),
            },
            Ok(Request::Rollback(number)) => self
                .transactions
                .remove(number)
                .map(|transaction| self.roll_back(number, transaction)),
            Err(error) => Err(error),
        };
        self.finish_incoming(delivery, result)
    }

    pub(super) fn finish_declare(
        &mut self,
        request: IncomingDelivery,
        number: TransactionNumber,
        result: Result<()>,
    ) -> Result<()> {
        if result.is_err() {
            drop(self.transactions.remove(number));
            return self.finish_incoming(request, result);
        }
        self.settle_incoming(
            request,
            Outcome::Declared(Declared {
                txn_id: number.to_binary(),
            }),
        )
    }

    fn commit(
        &mut self,
        request: IncomingDelivery,
        number: TransactionNumber,
        mut transaction: Transaction,
    ) -> Result<()> {
        if let Some(failure) = transaction.failure.take() {
            self.roll_back(number, transaction);
            let error = Condition::TRANSACTION_ROLLBACK
                .error(format_args!("the transaction was rolled back: {failure}"));
            return self.finish_incoming(request, Err(error));
        }
        self.acks.flush(&self.upstream);
        let receipt = self.upstream.submit(Command::Commit {
            transaction: number.id(),
            one_phase: true,
        });
        // The event loop completes the commit, because a failure may have to close the connection.
        self.driver.track(
            Operation::Commit(request, transaction),
            receipt,
            Cost::default(),
        );
        Ok(())
    }

    pub(super) fn finish_commit(
        &mut self,
        request: IncomingDelivery,
        transaction: Transaction,
        result: Result<()>,
    ) -> Result<()> {
        match &result {
            Ok(()) => {
                for (delivery, outcome) in transaction.outcomes {
                    match (self.take_transacted(delivery), &outcome) {
                        (Some(delivery), Outcome::Accepted(_)) => {
                            self.confirm_outcome(delivery, outcome)?;
                        }
                        (Some(delivery), _) => self.apply_outcome(delivery, Some(outcome))?,
                        (None, _) => {}
                    }
                }
            }
            Err(error) if error.condition == Condition::TRANSACTION_ROLLBACK => {
                self.revert_outcomes(transaction);
            }
            // The commit may be on disk, and the client would take a rejection for a rollback.
            Err(_) => return result,
        }
        self.finish_incoming(request, result)
    }

    pub(super) fn roll_back(&mut self, number: TransactionNumber, transaction: Transaction) {
        self.acks.flush(&self.upstream);
        self.upstream.submit_oneway(Command::Rollback {
            transaction: number.id(),
            cause: None,
        });
        self.revert_outcomes(transaction);
    }

    /// Undoes the outcomes of a rolled-back transaction. Deliveries that the client has settled are
    /// redelivered. Unsettled deliveries stay with the client, which must choose their outcomes
    /// again (AMQP 1.0, section 4.4.4.2).
    fn revert_outcomes(&mut self, transaction: Transaction) {
        for (delivery, _) in transaction.outcomes {
            let Some(
                delivery @ Delivery {
                    subscription,
                    number,
                    ..
                },
            ) = self.take_transacted(delivery)
            else {
                continue;
            };
            if delivery.is_settled {
                let failure = Some(Cause::failure("the transaction was rolled back"));
                let requeue = AcceptorCommand::Requeue {
                    subscription,
                    number,
                    failure,
                };
                self.upstream.submit_oneway(Command::Acceptor(requeue));
            } else if let Ok(session) = self.sessions.get(delivery.link.channel) {
                session.unsettled.insert(
                    delivery.id,
                    Delivery {
                        is_transacted: false,
                        ..delivery
                    },
                );
            }
        }
    }

    /// Removes a delivery from its session's unsettled deliveries and returns the removed entry.
    /// Returns `None` if the delivery is already settled or its link has been detached.
    fn take_transacted(&mut self, delivery: Delivery) -> Option<Delivery> {
        self.consumers.get(&delivery.subscription)?;
        self.sessions
            .get(delivery.link.channel)
            .ok()?
            .unsettled
            .remove(&delivery.id)
    }
}
