//! Tests for cancellation safety. Dropping a template future must not lose a message or increment
//! its delivery count.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use corriere_broker_simulation::FakeStore;
use corriere_core::client::with_session;
use corriere_core::{AcknowledgeMode, JmsError, Message};
use corriere_templates::converter::{SchemaFetch, SchemaSource, Visit};
use corriere_templates::erased_serde::Serialize;
use corriere_templates::{
    ConversionError, JmsTemplate, JsonConverter, MessageConverter, ReceiveTimeout,
};

use crate::templates::support::{Fixture, or_timeout, wait_until};

/// Polls `future` until it completes or the task has yielded to the runtime `yields` times. If the
/// future has not completed by then, drops it and returns `None`.
async fn cancel_after<F: Future>(yields: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let cancel = async {
        for _ in 0..yields {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        output = &mut future => Some(output),
        () = cancel => None,
    }
}

async fn send_numbers(template: &JmsTemplate, count: u32) {
    for number in 0..count {
        template.convert_and_send(&number).await.unwrap();
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn receive_is_cancel_safe() {
    const COUNT: u32 = 100;
    let fixture = Fixture::start();
    let template = fixture
        .template()
        .with_receive_timeout(ReceiveTimeout::Indefinite);
    let sender = tokio::spawn({
        let template = template.clone();
        async move { send_numbers(&template, COUNT).await }
    });
    let mut received = BTreeSet::new();
    let mut yields = 0;
    or_timeout(async {
        while received.len() < COUNT as usize {
            yields = (yields + 1) % 12;
            let Some(message) = cancel_after(yields, template.receive()).await else {
                continue;
            };
            let message = message.unwrap().unwrap();
            assert_eq!(message.headers().delivery_count, 1);
            assert!(
                received.insert(message.as_text().unwrap().unwrap().to_owned()),
                "duplicate message"
            );
        }
    })
    .await;
    sender.await.unwrap();
    assert_eq!(fixture.stats("orders").pending, 0);
    assert_eq!(fixture.stats("orders").redelivered, 0);
}

#[tokio::test]
async fn receive_and_convert_is_cancel_safe() {
    const COUNT: u32 = 100;
    // The stalled store delays acks, so that a receive can be cancelled while its ack is pending.
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
    let template = fixture
        .template()
        .with_receive_timeout(ReceiveTimeout::Indefinite);
    let sender = tokio::spawn({
        let template = template.clone();
        async move { send_numbers(&template, COUNT).await }
    });
    let completer = tokio::spawn(async move {
        loop {
            tokio::task::yield_now().await;
            store.complete_held(&Ok(()));
        }
    });
    let mut received = BTreeSet::new();
    let mut yields = 0;
    or_timeout(async {
        while received.len() < COUNT as usize {
            yields = (yields + 1) % 12;
            let Some(number) = cancel_after(yields, template.receive_and_convert::<u32>()).await
            else {
                continue;
            };
            assert!(
                received.insert(number.unwrap().unwrap()),
                "duplicate message"
            );
        }
    })
    .await;
    sender.await.unwrap();
    wait_until("the last acknowledgement is complete", || {
        fixture.stats("orders").pending == 0
    })
    .await;
    completer.abort();
    assert_eq!(fixture.stats("orders").redelivered, 0);
}

#[tokio::test]
async fn cancelled_receive_of_a_transacted_template_loses_no_message() {
    for converts in [false, true] {
        let store = FakeStore::stalled();
        let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
        let template = fixture.builder().transacted(true).build().unwrap();
        let send = tokio::spawn({
            let template = fixture.template();
            async move { template.convert_and_send(&7).await }
        });
        wait_until("the send reaches the store", || store.held() == 1).await;
        store.complete_held(&Ok(()));
        send.await.unwrap().unwrap();

        // The store confirms nothing now, so a receive that waits for a commit is cancelled.
        let receive = async || {
            if converts {
                let number = template.receive_and_convert::<u32>().await;
                number.unwrap().is_some()
            } else {
                template.receive().await.unwrap().is_some()
            }
        };
        let has_received = cancel_after(100, receive()).await == Some(true);
        store.resume_writes();
        assert!(has_received != or_timeout(receive()).await, "{converts}");
    }
}

/// A converter whose schema registry never answers.
#[derive(Debug, Default)]
struct SilentRegistry(JsonConverter);

impl MessageConverter for SilentRegistry {
    fn to_message(&self, value: &dyn Serialize) -> Result<Message, ConversionError> {
        self.0.to_message(value)
    }

    fn read(&self, message: &Message, visit: Visit<'_>) -> Result<(), ConversionError> {
        self.0.read(message, visit)
    }

    fn schemas(&self) -> Option<&dyn SchemaSource> {
        Some(self)
    }
}

impl SchemaSource for SilentRegistry {
    fn fetch<'a>(&'a self, _: &'a Message) -> SchemaFetch<'a> {
        Box::pin(std::future::pending())
    }

    fn check_writable(&self) -> Result<(), ConversionError> {
        Ok(())
    }

    fn protobuf_body(&self, message: &Message) -> Result<bytes::Bytes, ConversionError> {
        Err(ConversionError::read(message, "not Protobuf"))
    }
}

#[tokio::test]
async fn transaction_cannot_commit_a_message_whose_conversion_was_cancelled() {
    let fixture = Fixture::start();
    let template = fixture.builder().transacted(true).build().unwrap();
    template.convert_and_send(&7).await.unwrap();
    let waiting = template.with_message_converter(Arc::new(SilentRegistry::default()));
    let executed = template.execute(async |_| {
        let received = cancel_after(100, waiting.receive_and_convert::<u32>()).await;
        assert!(received.is_none());
        Ok(())
    });
    let error = or_timeout(executed).await.unwrap_err().to_string();
    assert!(error.contains("was dropped"), "{error}");
    assert_eq!(fixture.stats("orders").pending, 1);
}

#[tokio::test]
async fn cancelled_send_does_not_affect_next_send() {
    let store = FakeStore::stalled();
    let fixture = Fixture::with_store(Arc::clone(&store) as Arc<_>);
    let template = fixture.template();
    let dropped = tokio::spawn({
        let template = template.clone();
        async move { template.convert_and_send("dropped").await }
    });
    wait_until("the send reaches the store", || store.held() == 1).await;
    dropped.abort();
    assert!(dropped.await.unwrap_err().is_cancelled());

    store.resume_writes();
    or_timeout(template.convert_and_send("next")).await.unwrap();
    let mut received = Vec::new();
    while let Some(text) = template.receive_and_convert::<String>().await.unwrap() {
        received.push(text);
    }

    // The cancelled send may or may not arrive. The next one must arrive exactly once.
    assert!(
        received == ["dropped", "next"] || received == ["next"],
        "{received:?}"
    );
}

#[tokio::test]
async fn cancelled_send_marks_transaction_rollback_only() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let connection = fixture.factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    or_timeout(with_session(session.clone(), async {
        template.convert_and_send("kept?").await.unwrap();
        {
            let mut send = pin!(template.convert_and_send("dropped"));
            let first_poll =
                std::future::poll_fn(|context| std::task::Poll::Ready(send.as_mut().poll(context)));
            // If the send completes in the first poll, there is nothing to cancel.
            if first_poll.await.is_ready() {
                session.rollback().await.unwrap();
                return;
            }
        }
        assert!(matches!(
            session.commit().await,
            Err(JmsError::TransactionRolledBack { .. })
        ));
    }))
    .await;
    assert_eq!(fixture.stats("orders").enqueued, 0);
}

#[tokio::test]
async fn cancelling_a_template_execute_call_rolls_back_the_transaction() {
    let fixture = Fixture::start();
    let template = fixture.builder().transacted(true).build().unwrap();
    let orders = template.default_destination().unwrap().clone();
    let reached = Arc::new(tokio::sync::Notify::new());
    let task = tokio::spawn({
        let (template, reached) = (template.clone(), Arc::clone(&reached));
        async move {
            template
                .execute(|session| async move {
                    session
                        .send(&orders, &Message::from_text("x"), &Default::default())
                        .await?;
                    reached.notify_one();
                    std::future::pending::<Result<(), corriere_templates::TemplateError>>().await
                })
                .await
        }
    });
    or_timeout(reached.notified()).await;
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled());

    or_timeout(template.convert_and_send("next")).await.unwrap();
    assert_eq!(
        template
            .receive_and_convert::<String>()
            .await
            .unwrap()
            .as_deref(),
        Some("next")
    );
    assert!(template.receive().await.unwrap().is_none());
}
