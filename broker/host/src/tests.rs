//! Tests of what the store's failure and release mean for the application.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_simulation::{Fault, Operation, SimFileSystem};
use corriere_broker_store::MessageStore;
use corriere_container::application::{Application, Error};
use corriere_container::internal::ApplicationBuilderInternals;
use tempfile::TempDir;

use crate::config::ReplicationConfig;
use crate::{BrokerError, Cluster, MemberError, MemberState};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Supplies a store on a simulated disk, so that a test can inject faults.
#[derive(Debug)]
struct SimulatedMember(SimFileSystem);

#[async_trait]
impl Cluster for SimulatedMember {
    fn state(&self) -> MemberState {
        MemberState::default()
    }

    fn check(&self, _settings: &ReplicationConfig) -> Result<(), String> {
        Ok(())
    }

    async fn lead(
        &self,
        _: &ReplicationConfig,
        _: JournalOptions,
    ) -> Result<Arc<dyn MessageStore>, MemberError> {
        let mut options = JournalOptions::new("/data");
        options.max_file_length = 64 << 10;
        Ok(Arc::new(
            JournalStore::open(Arc::new(self.0.clone()), options).expect("store should open"),
        ))
    }
}

async fn application(name: &str) -> (Application, SimFileSystem, TempDir) {
    let (files, directory) = (
        SimFileSystem::new(),
        TempDir::new().expect("directory should be created"),
    );
    let member: Arc<dyn Cluster> = Arc::new(SimulatedMember(files.clone()));
    let builder = Application::without_config()
        .set("broker.name", name)
        .set("broker.replication.node", "a")
        .data_directory(directory.path())
        .extension_argument(member);
    (
        builder.start().await.expect("application should start"),
        files,
        directory,
    )
}

#[tokio::test]
async fn disk_failure_stops_the_application_with_an_error() {
    let (app, files, _directory) = application("failing-disk").await;
    let template = app.template().unwrap();
    template.convert_and_send_to("work", "kept").await.unwrap();
    let mut run = Box::pin(app.run_until_shutdown());
    assert!(
        tokio::time::timeout(Duration::from_millis(20), &mut run)
            .await
            .is_err(),
        "application stopped before the fault was injected"
    );
    files.fail(Fault {
        operation: Operation::SyncData,
        nth: 1,
        error: io::ErrorKind::Other,
        persistent: true,
    });
    template
        .convert_and_send_to("work", "lost")
        .await
        .unwrap_err();

    let error = tokio::time::timeout(TEST_TIMEOUT, run)
        .await
        .unwrap()
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.starts_with("the embedded broker failed: ") && text.contains("/data/journal/"),
        "{text}"
    );
    let Error::Extension(source) = error else {
        panic!("{text}")
    };
    assert!(matches!(
        source.downcast_ref(),
        Some(BrokerError::Failed(_))
    ));
}

#[tokio::test]
async fn graceful_stop_succeeds_and_releases_store() {
    let (app, files, _directory) = application("stopping").await;
    let template = app.template().unwrap();
    template.convert_and_send_to("work", "kept").await.unwrap();
    app.run_with(|_| async { io::Result::Ok(()) })
        .await
        .unwrap();
    // The directory lock is released even though a broker handle still exists.
    JournalStore::open(Arc::new(files), JournalOptions::new("/data")).unwrap();
}
