//! Tests message persistence in the configured data directory.

use std::path::Path;

use corriere::prelude::*;
use corriere_broker_store::fs::{Disk, FileSystem};

use crate::{application, startup_errors};

const CONFIG: &str = "[broker]\n[templates.any]";

async fn start(broker: &str, directory: &Path) -> Application {
    application(CONFIG)
        .set("broker.name", broker)
        .set("broker.data_directory", directory.to_str().unwrap())
        .set("broker.store.max_file_length", "64KiB")
        .listeners([])
        .start()
        .await
        .unwrap()
}

#[tokio::test]
async fn messages_survive_restart() {
    let directory = tempfile::tempdir().unwrap();
    let app = start("kept", directory.path()).await;
    let template: JmsTemplate = app.bean("any").unwrap();
    for number in 0..100 {
        template
            .convert_and_send_to("numbers", &number)
            .await
            .unwrap();
    }
    drop(template);
    app.stop().await;
    assert!(directory.path().join("kept/journal").is_dir());

    let app = start("kept", directory.path()).await;
    let template: JmsTemplate = app.bean("any").unwrap();
    for number in 0..100 {
        assert_eq!(
            template.receive_and_convert_from("numbers").await.unwrap(),
            Some(number)
        );
    }
    app.stop().await;
}

#[tokio::test]
async fn data_directory_can_be_moved() {
    let directory = tempfile::tempdir().unwrap();
    let app = start("moving", &directory.path().join("here")).await;
    let template: JmsTemplate = app.bean("any").unwrap();
    template.convert_and_send_to("numbers", &7).await.unwrap();
    app.stop().await;
    std::fs::rename(
        directory.path().join("here"),
        directory.path().join("there"),
    )
    .unwrap();
    let app = start("moving", &directory.path().join("there")).await;
    let template: JmsTemplate = app.bean("any").unwrap();
    assert_eq!(
        template.receive_and_convert_from("numbers").await.unwrap(),
        Some(7)
    );
    app.stop().await;
}

#[tokio::test]
async fn error_for_a_locked_data_directory_mentions_the_config_key_and_lock_holder() {
    let directory = tempfile::tempdir().unwrap();
    let broker_directory = directory.path().join("taken");
    Disk.create_directory(&broker_directory).unwrap();
    let lock = Disk
        .lock(&broker_directory.join("lock"), "another process")
        .unwrap();
    let builder = || {
        application(CONFIG)
            .set("broker.name", "taken")
            .set("broker.data_directory", directory.path().to_str().unwrap())
            .listeners([])
    };
    let errors = startup_errors(builder()).await;
    assert_eq!(errors.len(), 1);
    assert!(
        errors[0].starts_with("`broker.data_directory`: "),
        "{errors:?}"
    );
    assert!(
        errors[0].contains(broker_directory.to_str().unwrap())
            && errors[0].contains("another process"),
        "{errors:?}"
    );
    drop(lock);
    builder().start().await.unwrap().stop().await;
}

#[tokio::test]
async fn failure_to_create_the_data_directory_reports_the_config_key_and_path() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    std::fs::write(&file, "not a directory").unwrap();
    let builder = application(CONFIG)
        .set("broker.name", "nowhere")
        .listeners([]);
    let errors = startup_errors(builder.set("broker.data_directory", file.to_str().unwrap())).await;
    assert!(
        errors[0].starts_with("`broker.data_directory`: "),
        "{errors:?}"
    );
    assert!(
        errors[0].contains(file.join("nowhere").to_str().unwrap()),
        "{errors:?}"
    );
}
