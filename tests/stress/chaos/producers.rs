//! The workload that producers run during a chaos test.

use std::sync::Arc;
use std::time::Duration;

use corriere::core::{
    AcknowledgeMode, Connection, DeliveryMode, JmsError, Message, SendOptions, Session,
};

use crate::chaos::clients::Workload;
use crate::chaos::oracle::{
    Link, SendSpec, TransactionNumber, TransactionStatus, is_resource_exhausted,
};
use crate::chaos::plan::{ProducerPlan, Target};
use crate::chaos::runner::ChaosRun;
use corriere_tests::random::Random;

#[derive(Debug)]
pub(crate) struct Producer {
    pub(crate) chaos: Arc<ChaosRun>,
    pub(crate) number: usize,
    pub(crate) plan: ProducerPlan,
    pub(crate) random: Random,
}

/// Maps a resource-exhausted error to `Ok(())`, because the client can keep using its connection
/// after such an error.
pub(crate) fn ignore_resource_exhausted(outcome: Result<(), JmsError>) -> Result<(), JmsError> {
    match outcome {
        Err(error) if !is_resource_exhausted(&error) => Err(error),
        _ => Ok(()),
    }
}

impl Workload for Producer {
    async fn run(&mut self, connection: &Connection, link: &Arc<Link>) -> Result<(), JmsError> {
        let is_transacted = self.plan.second_target.is_some();
        let mode = if is_transacted {
            AcknowledgeMode::Transacted
        } else {
            AcknowledgeMode::Auto
        };
        let session = connection.create_session(mode).await?;
        for _ in 0..self.random.between(20, 200) {
            self.pause().await;
            if self.is_finished() {
                break;
            }
            match self.plan.second_target {
                None => self.send(&session, link, self.plan.to, None).await?,
                Some(other) => self.send_transaction(&session, link, other).await?,
            }
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        !self.chaos.is_producing()
    }
}

impl Producer {
    async fn pause(&mut self) {
        let pause = Duration::from_millis(self.random.between(1, 60));
        tokio::time::sleep(pause).await;
        while self.is_full() && !self.is_finished() {
            tokio::time::sleep(pause).await;
        }
    }

    fn is_full(&self) -> bool {
        let other = self
            .plan
            .second_target
            .is_some_and(|other| self.chaos.is_full(other));
        other || self.chaos.is_full(self.plan.to)
    }

    async fn send(
        &mut self,
        session: &Session,
        link: &Arc<Link>,
        to: Target,
        transaction: Option<TransactionNumber>,
    ) -> Result<(), JmsError> {
        let is_persistent =
            self.plan.is_persistent || (transaction.is_some() && self.random.one_in(2));
        let spec = SendSpec {
            to,
            is_persistent,
            transaction,
            is_ordered: true,
        };
        let sender = Sender {
            chaos: &self.chaos,
            session,
            link,
            producer: self.number,
        };
        ignore_resource_exhausted(sender.send(spec, &mut self.random).await)
    }

    /// Sends up to six messages to two destinations in one transaction.
    async fn send_transaction(
        &mut self,
        session: &Session,
        link: &Arc<Link>,
        other: Target,
    ) -> Result<(), JmsError> {
        let oracle = Arc::clone(&self.chaos.oracle);
        let transaction = oracle.begin();
        for number in 0..self.random.between(1, 6) {
            let to = if number % 2 == 0 { self.plan.to } else { other };
            self.send(session, link, to, Some(transaction)).await?;
        }
        if self.random.one_in(6) {
            session.rollback().await?;
            oracle.update_transaction(transaction, TransactionStatus::RolledBack);
            return Ok(());
        }
        commit(&self.chaos, session, transaction).await.map(drop)
    }
}

/// The context needed to send test messages on behalf of one producer.
pub(crate) struct Sender<'a> {
    pub(crate) chaos: &'a ChaosRun,
    pub(crate) session: &'a Session,
    pub(crate) link: &'a Arc<Link>,
    pub(crate) producer: usize,
}

impl Sender<'_> {
    /// Sends the producer's next message.
    pub(crate) async fn send(&self, spec: SendSpec, random: &mut Random) -> Result<(), JmsError> {
        let Self {
            chaos,
            session,
            link,
            producer,
        } = self;
        let name = chaos.oracle.register_send(*producer, link, spec);
        let size = if random.one_in(40) {
            16 << 10
        } else {
            random.between(0, 300) as usize
        };
        let message = Message::from_text(format!(
            "{} {} {}",
            name.producer,
            name.number,
            "x".repeat(size)
        ));
        let mode = if spec.is_persistent {
            DeliveryMode::Persistent
        } else {
            DeliveryMode::NonPersistent
        };
        let options = SendOptions::default().with_delivery_mode(mode);
        let outcome = session
            .send(chaos.destination(spec.to), &message, &options)
            .await
            .map(drop);
        if spec.transaction.is_none() {
            chaos
                .oracle
                .record_send_result(name, outcome.as_ref().copied());
        }
        outcome
    }
}

/// Commits the session's transaction. Returns `false` if the transaction was rolled back, or an
/// error if the outcome is in doubt.
pub(crate) async fn commit(
    chaos: &ChaosRun,
    session: &Session,
    transaction: TransactionNumber,
) -> Result<bool, JmsError> {
    chaos
        .oracle
        .update_transaction(transaction, TransactionStatus::InDoubt);
    match session.commit().await {
        Ok(()) => {
            chaos
                .oracle
                .update_transaction(transaction, TransactionStatus::Committed);
            Ok(true)
        }
        Err(JmsError::TransactionRolledBack { .. }) => {
            chaos
                .oracle
                .update_transaction(transaction, TransactionStatus::RolledBack);
            Ok(false)
        }
        Err(error) => Err(error),
    }
}
