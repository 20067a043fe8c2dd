//! Tests that a send with several recipients is atomic, and that virtual topic queues and wildcard
//! subscriptions still receive messages after a crash.

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{Destination, Error, Message, SendOptions, Session};

use crate::support::{Shutdown, TestEnv, or_timeout, queue};

const BILLING: &str = "Consumer.billing.VirtualTopic.t";
const SHIPPING: &str = "Consumer.shipping.VirtualTopic.t";
/// The body sizes to test. With the second size, the copies of a message together exceed one journal segment.
/// With the third size, each copy is stored in a separate file.
const BODY_BYTES: [usize; 3] = [10, 60_000, 100_000];

async fn send_all(sessions: &[Session], confirmed: &mut u64) -> Result<(), Error> {
    for session in sessions {
        for bytes in BODY_BYTES {
            let message = Message::text("x".repeat(bytes));
            session.send(&queue("a,b,topic://VirtualTopic.t"), &message, &SendOptions::default()).await?;
            if session.mode() == Transacted {
                session.commit().await?;
            }
            *confirmed += 1;
        }
    }
    Ok(())
}

#[tokio::test]
async fn send_reaches_all_of_its_destinations_or_none_if_the_broker_crashes() {
    let pattern = Destination::topic("VirtualTopic.*").unwrap();
    for step in 1..=2_000 {
        let mut env = TestEnv::simulated();
        let broker = env.start();
        let sessions = [broker.session(Auto).await, broker.session(Transacted).await];
        broker.drain(&queue(&format!("{BILLING},{SHIPPING}"))).await;
        sessions[0].create_shared_durable_consumer(&pattern, "s").await.unwrap().close().await.unwrap();
        env.sim_fs().crash_at(env.sim_fs().operations() + step, step);
        let mut confirmed = 0;
        let result = or_timeout(send_all(&sessions, &mut confirmed)).await;

        let broker =
            env.restart(broker, if step % 2 == 0 { Shutdown::Kill } else { Shutdown::PowerCut(step) });
        // This message reaches every recipient only if the bindings were recovered, even those without messages.
        broker.send(&queue("a,b,topic://VirtualTopic.t"), 1..=1).await;
        let recipients = [queue("a"), queue("b"), queue(BILLING), queue(SHIPPING), pattern.clone()];
        let pending = recipients.map(|recipient| broker.counts(&recipient).pending);
        assert!(pending == [confirmed + 1; 5] || pending == [confirmed + 2; 5], "step {step}: {pending:?}");
        assert_eq!(broker.drain(&queue("Consumer.>")).await.len() as u64, 2 * pending[0], "step {step}");
        broker.stop();
        if result.is_ok() {
            return assert!(step > 20, "too few crash points were tested");
        }
    }
    panic!("the workload never completed");
}

#[tokio::test]
async fn virtual_topic_consumer_queue_stays_deleted_after_a_restart() {
    let mut env = TestEnv::simulated();
    let broker = env.start();
    for name in [BILLING, SHIPPING] {
        broker.broker.create_destination(&queue(name)).await.unwrap();
    }
    broker.broker.delete_destination(&queue(BILLING)).await.unwrap();
    let broker = env.restart(broker, Shutdown::PowerCut(1)).broker;
    assert_eq!((broker.destinations(), broker.durable_subscriptions()), (vec![queue(SHIPPING)], vec![]));
}
