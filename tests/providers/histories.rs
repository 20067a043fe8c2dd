//! Runs random sequences of consumer operations. Checks that each message is settled exactly once
//! and that the broker rejects no command.

use std::collections::BTreeMap;

use corriere_core::AcknowledgeMode::{Client, Transacted};
use corriere_core::internal::DeliveryInternals;
use corriere_core::provider::Cause;
use corriere_core::{Consumer, Delivery, Destination, Release, Session};
use corriere_tests::log_capture::LogCapture;
use corriere_tests::random::Random;

use crate::peer::{Peer, UNLIMITED_REDELIVERY, or_timeout, text};

over_each_peer! {
    each_message_is_settled_exactly_once_under_random_consumer_actions,
}

const MESSAGES: usize = 120;
const SEEDS: u64 = 4;

/// A simulated client: a session, its consumer and the deliveries that are still unacknowledged.
struct Worker {
    session: Session,
    consumer: Consumer,
    unacked: Vec<Delivery>,
}

impl Worker {
    async fn start(peer: &Peer, q: &Destination, rng: &mut Random) -> Self {
        let mode = if rng.below(2) == 0 {
            Client
        } else {
            Transacted
        };
        let options = format!(
            "{UNLIMITED_REDELIVERY}&jms.nonBlockingRedelivery={}",
            rng.below(2) == 0
        );
        let session = or_timeout(peer.connect(&options).await.create_session(mode))
            .await
            .unwrap();
        let prefetch = [0, 1, 3, 20][rng.below(4) as usize];
        let consumer = or_timeout(session.create_consumer_with_prefetch(q, prefetch))
            .await
            .unwrap();
        Self {
            session,
            consumer,
            unacked: Vec::new(),
        }
    }

    /// Performs one random action, such as a receive or a rollback. Any messages that the action
    /// settles are tallied in `settled`. Returns `false` if the action closed the session.
    async fn step(&mut self, rng: &mut Random, settled: &mut BTreeMap<String, usize>) -> bool {
        let is_transacted = self.session.is_transacted();
        match rng.below(10) {
            0..=5 => {
                if let Some(delivery) = or_timeout(self.consumer.receive_no_wait()).await.unwrap() {
                    self.unacked.push(delivery.with_individual_ack());
                }
            }
            6 if is_transacted => {
                or_timeout(self.session.rollback()).await.unwrap();
                self.unacked.clear();
            }
            6 => {
                or_timeout(self.session.recover()).await.unwrap();
                self.unacked.clear();
            }
            7 if is_transacted => {
                or_timeout(self.session.commit()).await.unwrap();
                record_settled(self.unacked.drain(..), settled);
            }
            7 if !self.unacked.is_empty() => {
                let delivery = self
                    .unacked
                    .swap_remove(rng.below(self.unacked.len() as u64) as usize);
                or_timeout(delivery.acknowledge()).await.unwrap();
                record_settled([delivery], settled);
            }
            8 if !is_transacted && !self.unacked.is_empty() => {
                let delivery = self
                    .unacked
                    .swap_remove(rng.below(self.unacked.len() as u64) as usize);
                let cause = Cause::failure("bad luck");
                or_timeout(delivery.release(Release::Redeliver { delay: None, cause }))
                    .await
                    .unwrap();
            }
            9 if rng.below(4) == 0 => {
                or_timeout(self.session.close()).await.unwrap();
                return false;
            }
            _ => {}
        }
        true
    }
}

fn record_settled(
    deliveries: impl IntoIterator<Item = Delivery>,
    settled: &mut BTreeMap<String, usize>,
) {
    for delivery in deliveries {
        *settled.entry(text(&delivery).to_owned()).or_default() += 1;
    }
}

async fn each_message_is_settled_exactly_once_under_random_consumer_actions(peer: &Peer) {
    let (log, _guard) = LogCapture::capture();
    for seed in 1..=SEEDS {
        let q = peer.queue(&format!("q{seed}"));
        peer.send_numbered(&q, MESSAGES).await;
        let mut rng = Random::new(seed);
        let mut settled = BTreeMap::new();
        let mut workers = Vec::new();
        for _ in 0..3 {
            workers.push(Worker::start(peer, &q, &mut rng).await);
        }
        for _ in 0..400 {
            let index = rng.below(workers.len() as u64) as usize;
            if !workers[index].step(&mut rng, &mut settled).await {
                workers[index] = Worker::start(peer, &q, &mut rng).await;
            }
        }
        for worker in workers {
            or_timeout(worker.session.close()).await.unwrap();
        }
        for seen in peer.drain(&q, MESSAGES - settled.len()).await {
            *settled.entry(seen.text).or_default() += 1;
        }
        assert_eq!(settled.len(), MESSAGES, "seed {seed}");
        assert!(
            settled.values().all(|times| *times == 1),
            "seed {seed}: {settled:?}"
        );
    }
    let errors = log.lines_containing(&["broker reported an asynchronous error"]);
    assert!(errors.is_empty(), "{errors:#?}");
}
