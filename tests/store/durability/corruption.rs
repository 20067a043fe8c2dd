//! Tests broker startup with a corrupt or incomplete journal.

use std::time::Duration;

use corriere_broker_journal::OpenError;
use corriere_broker_journal::inspect::repair;
use corriere_core::Destination;

use crate::durability::support::{RunningBroker, Shutdown, TestEnv, queue, send_text};

/// Starts a broker and stores 50 messages that span several journal segments. No checkpoint covers
/// the messages.
async fn start_with_fifty_messages(env: &mut TestEnv) -> RunningBroker {
    env.options.max_file_length = 16 * 1024;
    env.options.cleanup_interval = Duration::from_secs(3_600);
    let broker = env.start();
    send_fifty(&broker, &queue("q")).await;
    assert!(env.segments().len() > 4);
    broker
}

async fn send_fifty(broker: &RunningBroker, q: &Destination) {
    let session = broker.session(corriere_core::AcknowledgeMode::Auto).await;
    for number in 1..=50 {
        send_text(&session, q, &padded(number)).await;
    }
}

fn padded(number: u32) -> String {
    format!("m{number}.{}", "x".repeat(2_000))
}

/// Asserts that opening the store fails with the expected error and leaves the journal unchanged.
fn assert_open_fails(env: &TestEnv, expected: impl Fn(&OpenError) -> bool, fragments: &[&str]) {
    let before = env.journal_contents();
    for _ in 0..2 {
        let error = env
            .open()
            .expect_err("opening a corrupt journal should fail");
        assert!(expected(&error), "{error:?}");
        let text = error.to_string();
        for fragment in fragments {
            assert!(text.contains(fragment), "`{fragment}` should be in: {text}");
        }
    }
    assert!(
        env.journal_contents() == before,
        "the failed open modified the journal"
    );
}

#[tokio::test]
async fn startup_error_names_the_corrupt_file_after_a_bit_flip() {
    let mut env = TestEnv::simulated();
    let broker = start_with_fifty_messages(&mut env).await;
    env.shutdown(broker, Shutdown::Kill);
    let (path, _) = env.corrupt("m20.");
    let file = path.file_name().unwrap().to_str().unwrap().to_owned();
    let is_corrupt = |error: &OpenError| matches!(error, OpenError::Corrupt { .. });
    assert_open_fails(&env, is_corrupt, &[&file, "corriere store repair"]);
    // Flipping the bit back restores all messages.
    env.corrupt("i20.");
    let broker = env.start();
    assert_eq!(broker.drain(&queue("q")).await.len(), 50);
    broker.stop();
}

#[tokio::test]
async fn repair_salvages_every_message_except_the_corrupt_one() {
    let mut env = TestEnv::simulated();
    let broker = start_with_fifty_messages(&mut env).await;
    env.shutdown(broker, Shutdown::Kill);
    let (path, _) = env.corrupt("m20.");
    let dest = env.options.directory.with_file_name("repaired");
    let report = repair(&env.files(), &env.options.directory, &dest).unwrap();
    let lost = format!("{report:?}");
    let file = path.file_name().unwrap().to_str().unwrap();
    assert!(lost.contains(file), "`{file}` should be in: {lost}");

    env.options.directory = dest;
    let broker = env.start();
    let seen = broker.drain(&queue("q")).await;
    let expected: Vec<_> = (1..=50)
        .filter(|number| *number != 20)
        .map(padded)
        .collect();
    assert!(
        seen.iter().map(|seen| &seen.text).eq(&expected),
        "{} of 49",
        seen.len()
    );
    broker.stop();
}

#[tokio::test]
async fn startup_error_names_the_missing_segment_file() {
    for shutdown in [Shutdown::Kill, Shutdown::Stop] {
        let mut env = TestEnv::simulated();
        let broker = start_with_fifty_messages(&mut env).await;
        env.shutdown(broker, shutdown);
        let path = env.segments().remove(2);
        env.files().remove(&path).unwrap();
        let file = path.file_name().unwrap().to_str().unwrap().to_owned();
        let is_missing = |error: &OpenError| matches!(error, OpenError::Missing { .. });
        assert_open_fails(&env, is_missing, &[&file]);
    }
}

#[tokio::test]
async fn torn_write_at_the_end_of_the_journal_is_discarded() {
    for bytes in [1, 100, 511, 512, 1_500] {
        let mut env = TestEnv::simulated();
        let broker = start_with_fifty_messages(&mut env).await;
        env.shutdown(broker, Shutdown::Kill);
        let (path, offset) = env.find("m50.").unwrap();
        let file = env
            .files()
            .open(&path, corriere_broker_store::fs::OpenMode::Existing)
            .unwrap();
        file.write_all_at(&vec![0; bytes], offset).unwrap();
        let broker = env.start();
        let seen = broker.drain(&queue("q")).await;
        assert_eq!(
            seen.len(),
            49,
            "with {bytes} bytes of the last record zeroed"
        );
        assert!(
            seen.iter()
                .zip(1..)
                .all(|(seen, number)| seen.text == padded(number))
        );
        broker.stop();
    }
}
