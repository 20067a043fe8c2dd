//! Tests for message priorities.

use std::collections::HashMap;

use corriere_core::AcknowledgeMode::{Auto, Transacted};
use corriere_core::{Destination, Message, Priority, SendOptions, Session};

use crate::support::{TestBroker, next, queue, receive_summaries, text};

/// Returns 200 deterministic pseudo-random priorities.
fn levels() -> impl Iterator<Item = u8> {
    (0_u32..200).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8 % 10)
}

/// Sends and commits one message per entry of [`levels`], with the text `<index> <priority>`.
async fn send_all(session: &Session, q: &Destination) {
    for (number, level) in levels().enumerate() {
        let options = SendOptions::default().with_priority(Priority::new(level).unwrap());
        session
            .send(
                q,
                &Message::from_text(format!("{number} {level}")),
                &options,
            )
            .await
            .unwrap();
        session.commit().await.unwrap();
    }
}

fn parse(text: &str) -> (usize, u8) {
    let (number, level) = text.split_once(' ').unwrap();
    (number.parse().unwrap(), level.parse().unwrap())
}

#[tokio::test]
async fn messages_arrive_in_priority_order_unless_already_prefetched() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let consumer = session.create_consumer_with_prefetch(&q, 50).await.unwrap();
    send_all(&broker.session(Transacted).await, &q).await;
    let seen: Vec<_> = receive_summaries(&consumer, 200)
        .await
        .iter()
        .map(|seen| parse(&seen.text))
        .collect();
    assert!(
        seen[..50].iter().map(|(number, _)| *number).eq(0..50),
        "the first 50 are prefetched in send order"
    );
    assert!(
        seen[50..].windows(2).all(|pair| pair[0].1 >= pair[1].1),
        "{seen:?}"
    );

    let mut last: HashMap<u8, usize> = HashMap::new();
    for (number, level) in &seen[50..] {
        assert!(
            last.insert(*level, *number)
                .is_none_or(|previous| previous < *number),
            "{number}"
        );
    }
}

#[tokio::test]
async fn rollback_preserves_the_order_of_messages_with_equal_priority() {
    let broker = TestBroker::start();
    let q = queue("q");
    send_all(&broker.session(Transacted).await, &q).await;
    let session = broker.session(Transacted).await;
    let consumer = session.create_consumer_with_prefetch(&q, 1).await.unwrap();
    let mut committed = Vec::new();
    for index in 0.. {
        if committed.len() == 200 {
            break;
        }
        let delivery = next(&consumer).await;
        let message = parse(text(&delivery));
        if index % 10 == 9 && delivery.delivery_count() == 1 {
            session.rollback().await.unwrap();
            let redelivered = next(&consumer).await;
            assert_eq!(
                (parse(text(&redelivered)), redelivered.delivery_count()),
                (message, 2)
            );
        }
        session.commit().await.unwrap();
        committed.push(message);
    }
    let mut expected: Vec<_> = levels().enumerate().collect();
    expected.sort_by_key(|(number, level)| (std::cmp::Reverse(*level), *number));
    assert_eq!(committed, expected);
}
