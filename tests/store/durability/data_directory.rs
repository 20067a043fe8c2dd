//! Tests locking, copying and moving the data directory.

use std::fs;
use std::path::Path;

use corriere_broker_journal::OpenError;
use corriere_core::AcknowledgeMode::Auto;

use crate::durability::support::{Shutdown, TestEnv, first_deliveries, queue, send_text};

#[tokio::test]
async fn second_broker_cannot_open_locked_directory() {
    for env in [TestEnv::on_disk(), TestEnv::simulated()] {
        let broker = env.start();
        let error = env.open().unwrap_err();
        assert!(matches!(error, OpenError::Locked { .. }), "{error:?}");
        let holder = std::process::id().to_string();
        assert!(
            error.to_string().contains(&holder),
            "`{error}` should mention process {holder}"
        );
        send_text(&broker.session(Auto).await, &queue("q"), "m1").await;
        broker.stop();
        let broker = env.start();
        assert_eq!(broker.drain(&queue("q")).await, first_deliveries(1..=1));
        broker.stop();
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).unwrap();
        }
    }
}

#[tokio::test]
async fn data_directory_can_be_copied_or_moved() {
    let mut env = TestEnv::on_disk();
    let broker = env.start();
    broker.send(&queue("q"), 1..=20).await;
    env.shutdown(broker, Shutdown::Stop);
    let original = env.options.directory.clone();
    let (copied, moved) = (
        original.with_file_name("copied"),
        original.with_file_name("moved"),
    );
    copy(&original, &copied);
    fs::rename(&original, &moved).unwrap();
    for directory in [copied, moved] {
        env.options.directory = directory;
        let broker = env.start();
        broker.send(&queue("q"), 21..=22).await;
        assert_eq!(broker.drain(&queue("q")).await, first_deliveries(1..=22));
        broker.stop();
    }
}
