//! Tests last-value queues, and the names and expiry of dead-letter queues.

use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{DestinationPolicy, all};
use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::{Destination, DestinationPattern, Message, SendOptions, Session};

use crate::durability::support::*;

const MINUTE: Duration = Duration::from_secs(60);

fn last_value(pattern: DestinationPattern) -> DestinationPolicy {
    DestinationPolicy {
        last_value_key: Some("key".to_owned()),
        ..DestinationPolicy::new(pattern)
    }
}

async fn send_value(session: &Session, to: &Destination, key: i32, number: i32) {
    let mut message = Message::from_text(format!("m{number}"));
    message.set_property("key", key).unwrap();
    or_timeout(session.send(to, &message, &SendOptions::default()))
        .await
        .unwrap();
}

#[tokio::test]
async fn last_value_queue_keeps_only_the_latest_values_across_paging_and_restarts() {
    let (mut env, q) = (TestEnv::simulated(), queue("q"));
    env.config.memory_limit = 32 * 1024;
    let mut broker = env.start();
    // The first round runs without the policy, so the store has index pages with outdated values.
    env.config.policies = vec![last_value(DestinationPattern::queue("q").unwrap())];
    for numbers in [1..=2_400, 2_401..=2_600] {
        let session = broker.session(Transacted).await;
        for number in numbers {
            send_value(&session, &q, number % 300, number).await;
        }
        session.commit().await.unwrap();
        broker = env.restart(broker, Shutdown::Stop);
    }
    broker.send(&q, 2_601..=2_602).await;
    assert_eq!(broker.drain(&q).await, first_deliveries(2_301..=2_602));
    broker.stop();
}

#[tokio::test]
async fn outdated_value_in_flight_during_a_crash_is_not_redelivered_after_its_replacement_was_consumed()
 {
    let (mut env, q) = (TestEnv::simulated(), queue("q"));
    env.config.policies = vec![last_value(DestinationPattern::queue("q").unwrap())];
    let broker = env.start();
    let (session, slow) = (broker.session(Auto).await, broker.session(Client).await);
    let slow = slow.create_consumer_with_prefetch(&q, 0).await.unwrap();
    send_value(&session, &q, 7, 1).await;
    assert_eq!(receive_summaries(&slow, 1).await, [first("m1")]);
    send_value(&session, &q, 7, 2).await;
    assert_eq!(broker.drain(&q).await, [first("m2")]);
    send_value(&session, &q, 8, 3).await;
    let broker = env.restart(broker, Shutdown::Kill);
    assert_eq!(broker.drain(&q).await, [first("m3")]);
    assert_eq!(broker.counts(&q).pending, 0);
}

fn dead_letter_to(pattern: &str, name: &str) -> DestinationPolicy {
    DestinationPolicy {
        dead_letter_queue: Some(name.to_owned()),
        ..DestinationPolicy::new(DestinationPattern::queue(pattern).unwrap())
    }
}

#[tokio::test]
async fn dead_letter_queue_names_and_expiration_follow_the_configuration() {
    let mut env = TestEnv::simulated();
    env.config.dead_letter_queue = Some("{name}.failed".to_owned());
    env.config.dead_letter_expiration = MINUTE;
    env.config.policies = vec![
        dead_letter_to("payments", "audit.review"),
        dead_letter_to("audit.>", "audit.archive"),
    ];
    let broker = env.start();
    let (session, options) = (
        broker.session(Auto).await,
        SendOptions::default().with_time_to_live(MINUTE),
    );
    for name in ["orders", "payments", "retried"] {
        session
            .send(&queue(name), &Message::from_text(name), &options)
            .await
            .unwrap();
    }

    let advance_until_only = async |expected: &[&str]| {
        env.clock.advance(MINUTE);
        eventually("the dead letters to move", || {
            let all = broker.broker.destinations();
            let filled: Vec<_> = all
                .iter()
                .filter(|it| broker.counts(it).pending > 0)
                .map(Destination::name)
                .collect();
            if filled == expected && broker.broker.pending_writes() == 0 {
                Ok(())
            } else {
                Err(format!("{filled:?}"))
            }
        })
        .await;
    };
    advance_until_only(&["audit.review", "orders.failed", "retried.failed"]).await;
    broker
        .broker
        .queue("retried.failed")
        .unwrap()
        .retry(all)
        .await
        .unwrap();
    advance_until_only(&["audit.archive", "retried"]).await;
    advance_until_only(&["retried"]).await;
}

#[test]
fn configuration_check_rejects_dead_letter_cycles_and_invalid_names() {
    for (keys, reason) in [
        (
            "policies.a = { queue = 'a', dead_letter_queue = 'b.x' }\n\
             policies.b = { queue = 'b.*', dead_letter_queue = 'a' }",
            "b.x -> a -> b.x",
        ),
        (
            "policies.a = { queue = 'a', dead_letter_queue = 'a' }",
            "its own dead-letter queue",
        ),
        ("dead_letter_queue = '{name}'", "its own dead-letter queue"),
        (
            "dead_letter_queue = '{queue}.failed'",
            "optionally with one `{name}`",
        ),
        (
            "dead_letter_queue = 'a'\ndead_letter_strategy = 'discard'",
            "remove one",
        ),
        (
            "scheduler_time_zone = 'Europe/Atlantis'",
            "scheduler_time_zone",
        ),
    ] {
        let document =
            corriere::config::Document::from_text("config.toml", &format!("[broker]\n{keys}"))
                .unwrap();
        let error = corriere::Application::from_document(document)
            .listeners([])
            .check()
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(reason) && error.contains("config.toml"),
            "{error}"
        );
    }
}
