//! Harness commands for temporary destinations, browsers and invalid requests.

use corriere_broker::machine::ConnectionKey;
use corriere_core::provider::{AckKind, Command, Credit};
use corriere_core::{
    Destination, DestinationKind, ProducerId, SessionId, SubscriptionId, TransactionId,
};
use corriere_tests::model::{CheckResult, Temporary};

use super::{Harness, MessageSpec, SessionKey, SubscribeOptions, queue};
use crate::operations::{BrowseAction, Misuse};

impl Harness {
    pub(crate) fn create_temporary(
        &mut self,
        connection: ConnectionKey,
        is_topic: bool,
    ) -> CheckResult {
        let kind = if is_topic {
            DestinationKind::Topic
        } else {
            DestinationKind::Queue
        };
        let name = format!("ID:{}:{}", connection.0, self.next_id());
        let destination = Destination::temporary(kind, &name).expect("valid destination name");
        self.temporaries.push(destination.clone());
        self.command(connection, Command::CreateTemporary { destination })
    }

    pub(crate) fn browse(&mut self, session: SessionKey, queue: &Destination) -> CheckResult {
        let (subscription, destination) = (SubscriptionId(self.next_id()), queue.clone());
        let browse = Command::Browse {
            subscription,
            session: session.session,
            destination,
            selector: None,
        };
        self.command(session.connection, browse)
    }

    pub(crate) fn apply_browse_action(
        &mut self,
        session: SessionKey,
        subscription: SubscriptionId,
        browse_action: BrowseAction,
    ) -> CheckResult {
        let (number, last_delivered) = (u64::MAX, u64::MAX);
        let command = match browse_action {
            BrowseAction::GrantCredit(credit) => Command::GrantCredit {
                subscription,
                credit: u32::from(credit),
            },
            BrowseAction::Drain => Command::Drain { subscription },
            BrowseAction::Acknowledge => {
                return self.acknowledge(
                    session,
                    subscription,
                    1..=u64::MAX,
                    AckKind::Standard,
                    true,
                );
            }
            BrowseAction::MarkDelivered => Command::MarkDelivered {
                subscription,
                number,
            },
            BrowseAction::Close => Command::CloseSubscription {
                subscription,
                last_delivered,
            },
        };
        self.command(session.connection, command)
    }

    /// Sends an invalid command.
    pub(crate) fn misuse(&mut self, session: SessionKey, misuse: Misuse) -> CheckResult {
        let (unknown, producer) = (SubscriptionId(self.next_id()), ProducerId(self.next_id()));
        let command = match misuse {
            Misuse::AckUnknownSubscription => {
                return self.acknowledge(session, unknown, 1..=u64::MAX, AckKind::Standard, true);
            }
            Misuse::SendFromUnknownProducer => {
                let own = std::mem::replace(&mut self.session(session).producer, producer);
                let sent = self.send(
                    session,
                    &queue("a"),
                    MessageSpec {
                        transacted: true,
                        ..MessageSpec::default()
                    },
                );
                self.session(session).producer = own;
                return sent.map(drop);
            }
            Misuse::CommitUnknownTransaction => Command::Commit {
                transaction: TransactionId::Local(self.next_id()),
                one_phase: true,
            },
            Misuse::CommitUnprepared => Command::Commit {
                transaction: self.transaction(session)?,
                one_phase: false,
            },
            Misuse::SubscribeInUnknownSession => {
                let unknown_session = SessionKey {
                    session: SessionId(self.next_id()),
                    ..session
                };
                return self
                    .subscribe(
                        unknown_session,
                        &queue("a"),
                        Credit::Explicit,
                        SubscribeOptions::default(),
                    )
                    .map(drop);
            }
            Misuse::GrantToUnknownSubscription => Command::GrantCredit {
                subscription: unknown,
                credit: 1,
            },
            Misuse::CreateUnownedTemporary => {
                let name = format!("ID:{}1:1", session.connection.0);
                let destination = Destination::temporary(DestinationKind::Queue, &name)
                    .expect("valid destination name");
                Command::CreateTemporary { destination }
            }
            Misuse::CreateDuplicateTemporary => {
                let own = |temporary: &&Temporary| temporary.owner == session.connection;
                let Some(existing) = self.model.temporaries().iter().find(own) else {
                    return Ok(());
                };
                Command::CreateTemporary {
                    destination: existing.destination.clone(),
                }
            }
        };
        self.command(session.connection, command)
    }
}
