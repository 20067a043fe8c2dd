//! Tests duplicate detection by an application-supplied id.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker::internal::{BrokerInternals, QueueAdminInternals};
use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::message::DUPLICATE_ID;
use corriere_core::provider::{Command, ProviderError, SendMessage};
use corriere_core::{JmsError, Message, SendOptions, Session, TransactionId, Xid};

use crate::durability::subscriber::{Client, PRODUCER};
use crate::durability::support::*;

/// Sends a message whose text is also its duplicate id.
async fn send(session: &Session, to: &str, id: &str) -> Result<(), JmsError> {
    let mut message = Message::from_text(id);
    message.set_property(DUPLICATE_ID, id)?;
    or_timeout(session.send(&queue(to), &message, &SendOptions::default()))
        .await
        .map(drop)
}

#[tokio::test]
async fn resent_messages_are_deduplicated_after_a_crash_at_any_file_operation() {
    async fn send_all([plain, transacted]: &[Session; 2]) -> Result<(), JmsError> {
        tokio::try_join!(send(plain, "q", "m1"), send(plain, "q", "m1"))?;
        for id in ["m1", "m2", "m2", "m3"] {
            send(transacted, "q", id).await?;
        }
        transacted.commit().await?;
        send(plain, "q", "m4").await
    }
    for step in 1..=500 {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sessions = [broker.session(Auto).await, broker.session(Transacted).await];
        env.sim_fs()
            .crash_at(env.sim_fs().operations() + step, step);
        let result = send_all(&sessions).await;
        let broker = env.restart(
            broker,
            if step % 2 == 0 {
                Shutdown::Kill
            } else {
                Shutdown::PowerCut(step)
            },
        );
        send_all(&[broker.session(Auto).await, broker.session(Transacted).await])
            .await
            .unwrap();
        assert_eq!(
            broker.drain(&queue("q")).await,
            first_deliveries(1..=4),
            "step {step}"
        );
        broker.stop();
        if result.is_ok() {
            return assert!(step > 3, "too few crash points were tested");
        }
    }
    panic!("the workload never completed");
}

#[tokio::test]
async fn duplicate_ids_are_remembered_until_they_expire_or_are_evicted_from_the_cache() {
    let mut env = TestEnv::simulated();
    env.config.duplicate_id_cache_size = 2_500;
    let broker = env.start();
    let session = broker.session(Transacted).await;
    for number in 0..=2_500 {
        send(&session, "q", &format!("m{number}")).await.unwrap();
    }
    session.commit().await.unwrap();
    broker.broker.delete_destination(&queue("q")).await.unwrap();

    let broker = env.restart(broker, Shutdown::Stop);
    let session = broker.session(Auto).await;
    for (to, id) in [("other", "m1"), ("q", "m1"), ("q", "m0"), ("q", "m2500")] {
        send(&session, to, id).await.unwrap();
    }
    assert_eq!(broker.drain(&queue("q")).await, [first("m0")]);
    assert_eq!(broker.drain(&queue("other")).await, [first("m1")]);
    env.clock.advance(env.config.duplicate_id_window);
    for _ in 0..20 {
        env.clock.advance(Duration::from_millis(1));
        // This gives the expiry, which takes ten turns, one turn without waiting for the timer
        // task.
        _ = broker.broker.fire_scheduled(&queue("q"));
        send(&session, "q", "m2500").await.unwrap();
    }
    assert_eq!(broker.drain(&queue("q")).await, [first("m2500")]);

    // The expired ids have also left the store, so a longer window does not restore them.
    env.config.duplicate_id_window *= 2;
    let broker = env.restart(broker, Shutdown::Stop);
    send(&broker.session(Auto).await, "q", "m2499")
        .await
        .unwrap();
    assert_eq!(broker.drain(&queue("q")).await, [first("m2499")]);
}

#[tokio::test]
async fn duplicate_of_a_send_in_a_prepared_transaction_fails_as_in_doubt_after_a_restart() {
    let xid = || {
        TransactionId::Xa(Xid {
            format: 1,
            global: vec![1].into(),
            branch: vec![1].into(),
        })
    };
    for (outcome, survivor) in [
        (
            Command::Commit {
                transaction: xid(),
                one_phase: false,
            },
            "prepared",
        ),
        (
            Command::Rollback {
                transaction: xid(),
                cause: None,
            },
            "m1",
        ),
    ] {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let client = Client::connect(&broker, None).await;
        let mut message = client.message("prepared".to_owned());
        Arc::make_mut(&mut message)
            .set_property(DUPLICATE_ID, "m1")
            .unwrap()
            .headers_mut()
            .destination = Some(queue("q"));
        client
            .submit_ok(Command::Begin { transaction: xid() })
            .await;
        client
            .submit_ok(Command::Send(SendMessage {
                producer: PRODUCER,
                message,
                transaction: Some(xid()),
                timeout: None,
            }))
            .await;
        client.submit_ok(Command::End { transaction: xid() }).await;
        client
            .submit(Command::Prepare { transaction: xid() })
            .await
            .unwrap();

        let broker = env.restart(broker, Shutdown::Kill);
        let session = broker.session(Auto).await;
        assert!(matches!(
            send(&session, "q", "m1").await,
            Err(JmsError::Provider(ProviderError::InDoubt { .. }))
        ));
        Client::connect(&broker, None)
            .await
            .submit_ok(outcome)
            .await;
        send(&session, "q", "m1").await.unwrap();
        assert_eq!(broker.drain(&queue("q")).await, [first(survivor)]);
    }
}

#[tokio::test]
async fn repeated_import_with_duplicate_ids_adds_each_message_once_after_a_crash() {
    async fn import(running: &RunningBroker) -> bool {
        let transfer = |sequence: u64| {
            let mut message = Message::from_text(format!("m{sequence}"));
            message.headers_mut().message_id = Some(corriere_core::MessageId::new(
                "ID:source:1:1".into(),
                sequence,
            ));
            (message, Some(Arc::<str>::from(sequence.to_string())))
        };
        if running
            .broker
            .create_destination(&queue("q"))
            .await
            .is_err()
        {
            return false;
        }
        let Ok(target) = running.broker.queue("q") else {
            return false;
        };

        matches!(
            or_timeout(target.import_with_ids([1, 2, 2, 3].map(transfer).into())).await,
            Ok(4)
        )
    }
    for step in 1..=500 {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        env.sim_fs()
            .crash_at(env.sim_fs().operations() + step, step);
        let is_complete = import(&broker).await;
        let broker = env.restart(
            broker,
            if step % 2 == 0 {
                Shutdown::Kill
            } else {
                Shutdown::PowerCut(step)
            },
        );
        assert!(import(&broker).await, "step {step}");
        assert_eq!(
            broker.drain(&queue("q")).await,
            first_deliveries(1..=3),
            "step {step}"
        );
        broker.stop();
        if is_complete {
            return assert!(step > 1, "too few crash points were tested");
        }
    }
    panic!("the import never completed");
}
