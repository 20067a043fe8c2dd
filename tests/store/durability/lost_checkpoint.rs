//! Tests broker startup when the checkpoint is missing from the data directory.

use std::path::PathBuf;
use std::time::Duration;

use corriere_broker_journal::OpenError;
use corriere_broker_journal::inspect::repair;
use corriere_core::AcknowledgeMode::{Auto, Client};
use corriere_core::internal::DeliveryInternals;

use crate::durability::support::{Shutdown, TestEnv, next, or_timeout, queue, send_text, text};

/// Message `m1` is never acknowledged, so the first journal segment is retained. Later segments are
/// reclaimed along with their ack records, so the journal is incomplete without the checkpoint.
#[tokio::test]
async fn broker_without_a_checkpoint_fails_to_start_but_its_messages_can_be_salvaged() {
    let mut env = TestEnv::simulated();
    env.options.max_file_length = 16 * 1024;
    env.options.cleanup_interval = Duration::from_millis(20);
    let q = queue("q");
    let broker = env.start();
    let padding = "x".repeat(2_000);
    let sender = broker.session(Auto).await;
    send_text(&sender, &q, "m1").await;
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    let unacknowledged = next(&consumer).await.with_individual_ack();
    for number in 2..=40 {
        send_text(&sender, &q, &format!("m{number}.{padding}")).await;
        or_timeout(next(&consumer).await.with_individual_ack().acknowledge())
            .await
            .unwrap();
    }
    drop(unacknowledged);
    env.shutdown(broker, Shutdown::Stop);

    // With the checkpoint, exactly one message is recovered.
    let broker = env.start();
    assert_eq!(broker.counts(&q).recovered, 1);
    broker.stop();

    let state = env.options.directory.join("kr-store").join("state");
    env.files().remove(&state).unwrap();
    let before = env.journal_contents();
    let error = env.open().unwrap_err();
    assert!(matches!(error, OpenError::Missing { .. }), "{error:?}");
    let message = error.to_string();
    for fragment in [
        state.to_str().unwrap(),
        "checkpoint",
        "corriere store repair",
    ] {
        assert!(
            message.contains(fragment),
            "`{fragment}` should be in: {message}"
        );
    }
    assert!(
        env.journal_contents() == before,
        "the failed open modified the journal"
    );

    // Repair must restore the live message, and may also restore consumed ones.
    let dest = PathBuf::from("/data/repaired");
    repair(&env.files(), &env.options.directory, &dest).unwrap();
    env.options.directory = dest;
    let broker = env.start();
    let session = broker.session(Client).await;
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(text(next(&consumer).await.message()), "m1");
    assert!(broker.counts(&q).recovered <= 40);
    broker.stop();
}
