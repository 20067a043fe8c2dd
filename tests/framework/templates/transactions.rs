//! Tests that a template used inside a handler joins the handler's transaction.
//!
//! Compare spring-framework#37311, in which a reply is sent despite a rollback.

use std::sync::Arc;
use std::time::Duration;

use corriere_core::client::{run_handler, with_session};
use corriere_core::internal::ConsumerInternals;
use corriere_core::provider::Cause;
use corriere_core::{AcknowledgeMode, Consumer, Destination, Message, Release, Session};
use corriere_templates::{ConversionError, JmsTemplate, ReceiveTimeout, TemplateError};

use crate::templates::support::{Fixture, or_timeout};

/// A minimal stand-in for a listener container that consumes from the `orders` queue.
struct Listener {
    session: Session,
    consumer: Consumer,
}

impl Listener {
    async fn start(fixture: &Fixture, mode: AcknowledgeMode) -> Self {
        let connection = fixture.factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection.create_session(mode).await.unwrap();
        let consumer = session
            .create_consumer(&Destination::queue("orders").unwrap())
            .await
            .unwrap();
        Self { session, consumer }
    }

    /// Receives one message and runs `handler` on it. The message is acknowledged if the handler
    /// succeeds and released for redelivery if it fails. Returns `false` if no message is
    /// available.
    async fn handle<E: ToString>(&self, handler: impl AsyncFn(&Message) -> Result<(), E>) -> bool {
        let Some(delivery) = or_timeout(self.consumer.receive_unacked_timeout(Duration::ZERO))
            .await
            .unwrap()
        else {
            return false;
        };
        match or_timeout(run_handler(&self.session, handler(&delivery))).await {
            Ok(()) if self.session.is_transacted() => self.session.commit().await.unwrap(),
            Ok(()) => delivery.acknowledge().await.unwrap(),
            Err(error) => {
                let cause = Cause::failure(error.to_string());
                delivery
                    .release(Release::Redeliver { delay: None, cause })
                    .await
                    .unwrap();
            }
        }
        true
    }
}

/// Sends one message each to the `audit` and `replies` queues. Then returns an error, unless the
/// delivery count of `order` equals `succeeds_at`.
async fn send_then_fail(
    template: &JmsTemplate,
    order: &Message,
    succeeds_at: u32,
) -> Result<(), String> {
    template.convert_and_send_to("audit", "seen").await.unwrap();
    template
        .convert_and_send_to("replies", "confirmed")
        .await
        .unwrap();
    if order.headers().delivery_count == succeeds_at {
        Ok(())
    } else {
        Err("not yet".to_owned())
    }
}

fn sent_counts(fixture: &Fixture) -> (u64, u64) {
    (
        fixture.stats("audit").enqueued,
        fixture.stats("replies").enqueued,
    )
}

#[tokio::test]
async fn messages_sent_by_a_template_are_part_of_the_handler_transaction() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("an order").await.unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
    for _ in 0..2 {
        assert!(
            listener
                .handle(async |order| send_then_fail(&template, order, 3).await)
                .await
        );
        assert_eq!(sent_counts(&fixture), (0, 0));
    }

    assert!(
        listener
            .handle(async |order| send_then_fail(&template, order, 3).await)
            .await
    );
    assert_eq!(sent_counts(&fixture), (1, 1));
    assert!(
        !listener
            .handle(async |order| send_then_fail(&template, order, 3).await)
            .await
    );
    assert_eq!(fixture.stats("orders").acknowledged, 1);
}

#[tokio::test]
async fn handler_that_always_fails_sends_nothing_and_its_message_is_dead_lettered() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("an order").await.unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
    let mut deliveries = 0;
    while listener
        .handle(async |order| send_then_fail(&template, order, 0).await)
        .await
    {
        deliveries += 1;
    }
    assert_eq!(deliveries, 3);
    assert_eq!(sent_counts(&fixture), (0, 0));
    assert_eq!(fixture.stats("DLQ.orders").pending, 1);
}

#[tokio::test]
async fn template_does_not_join_the_transaction_if_it_is_detached_or_uses_another_factory() {
    for detach in [false, true] {
        let fixture = Fixture::start();
        let template = if detach {
            fixture.template().detached()
        } else {
            JmsTemplate::builder(fixture.other_factory())
                .build()
                .unwrap()
        };
        fixture
            .template()
            .convert_and_send("an order")
            .await
            .unwrap();
        let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
        while listener
            .handle(async |order| send_then_fail(&template, order, 3).await)
            .await
        {}
        assert_eq!(sent_counts(&fixture), (3, 3), "detached: {detach}");
        assert_eq!(fixture.stats("orders").acknowledged, 1);
    }
}

#[tokio::test]
async fn sends_from_a_non_transacted_handler_are_published_on_every_delivery_attempt() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("an order").await.unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Auto).await;
    while listener
        .handle(async |order| send_then_fail(&template, order, 3).await)
        .await
    {}
    assert_eq!(sent_counts(&fixture), (3, 3));
}

#[tokio::test]
async fn spawned_task_joins_the_transaction_only_if_it_is_given_the_session() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("an order").await.unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
    listener
        .handle(async |_| {
            let session = Session::current().unwrap();
            let joined = template.clone();
            tokio::spawn(with_session(session, async move {
                joined.convert_and_send_to("joined", "a").await.unwrap();
            }))
            .await
            .unwrap();
            let independent = template.clone();
            tokio::spawn(
                async move { independent.convert_and_send_to("alone", "b").await.unwrap() },
            )
            .await
            .unwrap();
            Err("fails")
        })
        .await;
    assert_eq!(fixture.stats("joined").enqueued, 0);
    assert_eq!(fixture.stats("alone").enqueued, 1);
}

#[tokio::test]
async fn template_receive_is_rolled_back_when_the_handler_fails() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("an order").await.unwrap();
    template
        .convert_and_send_to("stock", "an item")
        .await
        .unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
    let take_stock = async |order: &Message| {
        let item = template
            .receive_and_convert_from::<String>("stock")
            .await
            .unwrap();
        assert_eq!(item.as_deref(), Some("an item"));
        if order.headers().delivery_count == 2 {
            Ok(())
        } else {
            Err("fails")
        }
    };
    assert!(listener.handle(take_stock).await);
    assert_eq!(fixture.stats("stock").pending, 1);
    assert!(listener.handle(take_stock).await);
    assert_eq!(fixture.stats("stock").pending, 0);
    assert_eq!(fixture.stats("stock").acknowledged, 1);
}

#[tokio::test]
async fn message_that_fails_conversion_is_redelivered_when_the_handler_rolls_back() {
    let fixture = Fixture::start();
    let template = fixture.template();
    template.convert_and_send("an order").await.unwrap();
    template
        .to("stock")
        .send(&Message::from_text("many"))
        .await
        .unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
    let take_stock =
        async |_: &Message| match template.receive_and_convert_from::<u32>("stock").await {
            Err(TemplateError::Conversion(ConversionError::Read { .. })) => Err("no number"),
            other => panic!("{other:?}"),
        };
    listener.handle(take_stock).await;
    let item = template.from("stock").receive().await.unwrap().unwrap();
    assert_eq!(item.headers().delivery_count, 2);
}

#[tokio::test]
async fn transacted_template_commits_all_messages_sent_in_an_execute_callback_atomically() {
    let fixture = Fixture::start();
    let template = fixture.builder().transacted(true).build().unwrap();
    let orders = Arc::new(Destination::queue("orders").unwrap());
    let send = |count: usize, fails: bool| {
        let orders = Arc::clone(&orders);
        template.execute(move |session| async move {
            for number in 0..count {
                let message = Message::from_text(format!("{number}"));
                session.send(&orders, &message, &Default::default()).await?;
            }
            if fails {
                Err(TemplateError::callback("changed my mind"))
            } else {
                Ok(count)
            }
        })
    };
    assert!(matches!(
        or_timeout(send(2, true)).await,
        Err(TemplateError::Callback(_))
    ));
    assert_eq!(fixture.stats("orders").enqueued, 0);

    // This call must not commit the sends of the failed call.
    assert_eq!(or_timeout(send(3, false)).await.unwrap(), 3);
    assert_eq!(fixture.stats("orders").enqueued, 3);
    or_timeout(template.convert_and_send("one more"))
        .await
        .unwrap();
    assert_eq!(fixture.stats("orders").enqueued, 4);
    assert!(or_timeout(template.receive()).await.unwrap().is_some());
    assert_eq!(fixture.stats("orders").pending, 3);
}

/// A handler can cancel a receive that has no timeout and still commit its transaction. In Spring,
/// such a receive keeps blocking even after the transaction times out.
#[tokio::test]
async fn transaction_can_commit_after_an_indefinite_receive_is_cancelled() {
    let fixture = Fixture::start();
    let template = fixture
        .template()
        .with_receive_timeout(ReceiveTimeout::Indefinite);
    template.convert_and_send("an order").await.unwrap();
    let listener = Listener::start(&fixture, AcknowledgeMode::Transacted).await;
    let handler = async |_: &Message| {
        template.convert_and_send_to("audit", "seen").await.unwrap();
        let deadline = async {
            for _ in 0..50 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = template.from("stock").receive() => panic!("{received:?}"),
            () = deadline => Ok::<_, String>(()),
        }
    };
    assert!(listener.handle(handler).await);
    assert_eq!(
        (
            fixture.stats("orders").acknowledged,
            fixture.stats("audit").enqueued
        ),
        (1, 1)
    );

    template
        .convert_and_send_to("stock", "an item")
        .await
        .unwrap();
    let item = or_timeout(template.from("stock").receive())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(item.headers().delivery_count, 1);
    assert_eq!(fixture.stats("stock").pending, 0);
}
