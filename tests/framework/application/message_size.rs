//! Tests the embedded broker's limit on the size of a message.

use std::sync::atomic::{AtomicUsize, Ordering};

use corriere::prelude::*;
use corriere_core::MessageId;
use corriere_core::identity::MESSAGE_KEY;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::client_helpers::{queue, wait_until};

const LIMIT_BYTES: usize = 100 << 20;

fn message_of(bytes: usize) -> Message {
    Message::from_bytes(vec![0; bytes])
}

#[tokio::test]
async fn body_above_the_limit_is_refused_with_the_setting_that_raises_it() {
    let builder = Application::without_config().listeners([]);
    let app = builder.start().await.unwrap();
    let template = app.template().unwrap();
    let mut large = message_of(LIMIT_BYTES + 1);

    let error = template.to("files").send(&large).await.unwrap_err();
    let error = format!("{:#}", anyhow::Error::from(error));
    for part in ["files", "104857601", "104857600", "`broker.memory_limit`"] {
        assert!(error.contains(part), "{error}");
    }

    // An outbox asks before it stores a row.
    large.set_property(MESSAGE_KEY, "7").unwrap();
    large.headers_mut().destination = Some(queue("files"));
    large.headers_mut().message_id = Some(MessageId::new("ID:shop:1:1".into(), 1));
    let error = template.connection_factory().check_send(&large);
    assert!(error.unwrap_err().to_string().contains("104857601"));

    let largest = message_of(LIMIT_BYTES);
    template.to("files").send(&largest).await.unwrap();
    app.stop().await;
}

#[tokio::test]
async fn row_that_an_outbox_has_stored_is_accepted_above_the_limit() {
    let builder = Application::without_config().listeners([]);
    let app = builder.start().await.unwrap();
    let mut row = message_of(LIMIT_BYTES + 1);
    row.set_property(MESSAGE_KEY, "7").unwrap();
    let template = app.template().unwrap();
    template.to("files").send(&row).await.unwrap();
    app.stop().await;
}

static CALLS: AtomicUsize = AtomicUsize::new(0);

#[jms_listener(queue = "files", redelivery(maximum_redeliveries = 1))]
async fn reject_file(_message: Message) -> anyhow::Result<()> {
    CALLS.fetch_add(1, Ordering::SeqCst);
    anyhow::bail!("the file is damaged")
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_message_above_the_limit_is_delivered_retried_and_dead_lettered() {
    let directory = tempfile::tempdir().unwrap();
    let builder = || {
        crate::application("[broker]\nname = 'large-files'")
            .set("broker.data_directory", directory.path().to_str().unwrap())
    };
    let roomy = builder().set("broker.memory_limit", "128MiB").listeners([]);
    let app = roomy.start().await.unwrap();
    let template = app.template().unwrap();
    let large = message_of(LIMIT_BYTES + 1);
    template.to("files").send(&large).await.unwrap();
    drop(template);
    app.stop().await;

    let builder = builder().listeners([reject_file::DEF]);
    let app = builder.start().await.unwrap();
    let letters = || {
        let counts = app.broker().unwrap().counts(&queue("DLQ.files"));
        counts.map_or(0, |counts| counts.moved_in + counts.enqueued)
    };
    wait_until("it is a dead letter", || letters() == 1).await;
    assert_eq!(CALLS.load(Ordering::SeqCst), 2);

    // A letter that fails again is sent back to its queue.
    let retried = app.service().dead("reject_file").retry().await.unwrap();
    assert_eq!((retried.failed, letters()), (1, 2));
    app.stop().await;
}
