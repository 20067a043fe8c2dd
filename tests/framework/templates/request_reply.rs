//! Tests of request/reply: correlation, timeouts, cancellation, transactions and reconnection.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_core::internal::ConsumerInternals;
use corriere_core::{AcknowledgeMode, ConnectionFactory, Destination, Message, with_session};
use corriere_templates::internal::JmsTemplateRequestInternals;
use corriere_templates::{JmsTemplate, JmsTemplateBuilder, ReceiveTimeout, TemplateError};
use corriere_tests::client_helpers::{HANG_TIMEOUT, text};
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::short_or_full;
use tokio::task::JoinHandle;

use crate::templates::support::*;

/// A call waits for its reply consumer on a real timer, although the fixture's clock is manual. On
/// a busy machine, thousands of calls can need more than the default of 30 s to start.
const UNREACHED_TIMEOUT: Duration = Duration::from_hours(1);

/// The replying side of a request/reply exchange. The test controls when it receives requests and
/// when it replies.
struct Responder(JmsTemplate);

impl Responder {
    fn new(fixture: &Fixture) -> Self {
        Self(
            fixture
                .template()
                .with_receive_timeout(ReceiveTimeout::Indefinite),
        )
    }

    async fn receive(&self, count: usize) -> Vec<Message> {
        let mut requests = Vec::new();
        for _ in 0..count {
            requests.push(or_timeout(self.0.receive()).await.unwrap().unwrap());
        }
        requests
    }

    /// Sends each request back as its own reply, in reverse order.
    async fn echo(&self, requests: &[Message]) {
        for request in requests.iter().rev() {
            self.0
                .to(request.headers().reply_to.as_ref().unwrap())
                .send(request)
                .await
                .unwrap();
        }
    }

    /// Sends one request through `template`, replies to it, and checks that the caller receives the
    /// reply.
    async fn round_trip(&self, template: &JmsTemplate, number: usize) {
        let pending = call(template, number);
        self.echo(&self.receive(1).await).await;
        assert_eq!(result(pending).await.unwrap(), number);
    }
}

type Call = JoinHandle<Result<usize, TemplateError>>;

fn call(template: &JmsTemplate, number: usize) -> Call {
    let template = template.clone();
    tokio::spawn(async move {
        template
            .to("orders")
            .convert_send_and_receive(&number)
            .await
    })
}

async fn result(call: Call) -> Result<usize, TemplateError> {
    or_timeout(call).await.unwrap()
}

fn temporary_queues(fixture: &Fixture) -> usize {
    fixture
        .broker
        .destinations()
        .iter()
        .filter(|destination| destination.is_temporary())
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_calls_share_one_temporary_queue_and_get_their_own_replies() {
    let fixture = Fixture::start();
    let (template, responder) = (fixture.template(), Responder::new(&fixture));
    let calls: Vec<_> = (0..1_000).map(|number| call(&template, number)).collect();
    let requests = responder.receive(1_000).await;
    assert_eq!(
        (template.pending_replies(), temporary_queues(&fixture)),
        (1_000, 1)
    );
    responder.echo(&requests).await;
    for (number, call) in calls.into_iter().enumerate() {
        assert_eq!(result(call).await.unwrap(), number);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_that_share_a_fixed_reply_queue_get_their_own_replies() {
    let count = short_or_full(500, 5_000);
    let fixture = Fixture::start();
    let responder = Responder::new(&fixture);
    let templates: Vec<_> = (0..50)
        .map(|_| {
            fixture
                .builder()
                .reply_destination("replies")
                .reply_timeout(UNREACHED_TIMEOUT)
                .build()
                .unwrap()
        })
        .collect();
    let calls: Vec<_> = (0..count)
        .map(|number| call(&templates[number % 50], number))
        .collect();
    responder.echo(&responder.receive(count).await).await;

    // Wait in the order of the replies, so that no wait includes the work for all of them.
    for (number, call) in calls.into_iter().enumerate().rev() {
        assert_eq!(result(call).await.unwrap(), number);
    }

    assert_eq!(
        (
            fixture.stats("replies").enqueued,
            temporary_queues(&fixture)
        ),
        (count as u64, 0)
    );
}

#[tokio::test]
async fn buffered_replies_are_received_and_acknowledged_together() {
    let fixture = Fixture::start();
    let (template, queue) = (fixture.template(), Destination::queue("replies").unwrap());
    for body in ["1", "2", "3"] {
        template
            .to(&queue)
            .send(&Message::from_text(body))
            .await
            .unwrap();
    }
    let connection = fixture.factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Auto)
        .await
        .unwrap();
    let consumer = session.create_consumer(&queue).await.unwrap();
    wait_until("all replies are prefetched", || consumer.buffered() == 3).await;

    let replies = consumer.receive_buffered().await.unwrap().unwrap();
    assert_eq!(
        replies.iter().map(|reply| text(reply)).collect::<Vec<_>>(),
        ["1", "2", "3"]
    );
    wait_until("all replies are acknowledged", || {
        fixture.stats("replies").acknowledged == 3
    })
    .await;
}

#[tokio::test]
async fn timed_out_calls_leak_nothing_and_their_late_replies_are_discarded() {
    let count = short_or_full(100, 1_000);
    let fixture = Fixture::start();
    let responder = Responder::new(&fixture);
    for builder in [
        fixture.builder(),
        fixture.builder().reply_destination("replies"),
    ] {
        let template = builder.build().unwrap();
        let calls: Vec<_> = (0..count).map(|number| call(&template, number)).collect();
        let requests = responder.receive(count).await;
        fixture.clock.advance(Duration::from_secs(30));
        for call in calls {
            let error = result(call).await.unwrap_err().to_string();
            assert_eq!(
                error,
                "no reply from queue://orders within 30s (`reply_timeout`)"
            );
        }
        assert_eq!(template.pending_replies(), 0);

        let later = call(&template, count);
        let later_request = responder.receive(1).await;
        responder.echo(&requests).await;
        responder.echo(&later_request).await;
        assert_eq!(result(later).await.unwrap(), count);
        let queue = requests[0].headers().reply_to.as_ref().unwrap();
        wait_for_stats(&fixture.broker, queue, |stats| {
            stats.acknowledged == count as u64 + 1
        })
        .await;
    }
    wait_until("the dropped template's queue is deleted", || {
        temporary_queues(&fixture) == 0
    })
    .await;
}

#[tokio::test]
async fn cancelled_requests_leak_no_pending_replies_or_temporary_queues() {
    let fixture = Fixture::start();
    let template = fixture.template();
    for steps in 0..20 {
        let call = call(&template, steps);
        for _ in 0..steps {
            tokio::task::yield_now().await;
        }
        call.abort();
        assert!(call.await.unwrap_err().is_cancelled());
    }
    wait_until("the reply queue exists", || temporary_queues(&fixture) > 0).await;
    assert_eq!(
        (template.pending_replies(), temporary_queues(&fixture)),
        (0, 1)
    );
}

/// Checks that each caller receives its own reply, with the correlation id that it set.
#[tokio::test]
async fn each_caller_gets_its_own_reply_even_if_correlation_ids_are_duplicated() {
    let fixture = Fixture::start();
    let responder = Responder::new(&fixture);
    let template = &fixture
        .builder()
        .reply_destination("replies")
        .build()
        .unwrap();
    let long = "x".repeat(1_024);
    let calls =
        ["A", "A", "it's", "", &long]
            .into_iter()
            .enumerate()
            .map(|(number, id)| async move {
                let request = Message::from_text(number.to_string());
                let reply = template
                    .send_builder()
                    .correlation_id(id)
                    .send_and_receive(&request)
                    .await
                    .unwrap();
                assert_eq!(
                    (text(&reply), reply.headers().correlation_id.as_deref()),
                    (text(&request), Some(id))
                );
            });
    tokio::join!(or_timeout(futures_util::future::join_all(calls)), async {
        let requests = responder.receive(5).await;
        let ids: HashSet<_> = requests
            .iter()
            .map(|request| &request.headers().correlation_id)
            .collect();
        assert_eq!(ids.len(), 5);
        responder.echo(&requests).await;
    });
}

#[tokio::test]
async fn request_sent_inside_a_transaction_is_delivered_before_the_commit() {
    let fixture = Fixture::start();
    let responder = Responder::new(&fixture);
    let connection = fixture.factory.create_connection().await.unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    for transacted in [false, true] {
        let template = fixture.builder().transacted(transacted).build().unwrap();
        let call = tokio::spawn(with_session(session.clone(), async move {
            template.convert_and_send_to("audit", "uncommitted").await?;
            template.convert_send_and_receive(&7).await
        }));
        responder.echo(&responder.receive(1).await).await;
        assert_eq!(result(call).await.unwrap(), 7);
        assert_eq!(fixture.stats("audit").enqueued, 0);
    }
}

#[tokio::test]
async fn closing_the_template_fails_a_pending_request_that_uses_a_fixed_reply_queue() {
    let fixture = Fixture::start();
    let responder = Responder::new(&fixture);
    let template = fixture
        .builder()
        .reply_destination("replies")
        .build()
        .unwrap();
    let waiting = call(&template, 1);
    responder.receive(1).await;
    responder.round_trip(&template, 2).await;
    template.close().await.unwrap();
    assert!(matches!(
        result(waiting).await,
        Err(TemplateError::Client(_))
    ));
    responder.round_trip(&template, 3).await;
}

#[tokio::test]
async fn request_with_an_explicit_reply_to_is_rejected() {
    let fixture = Fixture::start();
    let template = fixture.template();
    let result = or_timeout(
        template
            .to("orders")
            .reply_to("other")
            .send_and_receive(&Message::from_text("")),
    )
    .await;
    assert!(
        matches!(result, Err(TemplateError::ReplyToOnRequest)),
        "{result:?}"
    );
}

async fn behind_proxy(fixture: &Fixture) -> (Acceptor, FaultProxy, JmsTemplateBuilder) {
    let broker = Arc::new(fixture.broker.clone());
    let acceptor = Acceptor::bind("tcp://127.0.0.1:0", broker, AcceptorOptions::default())
        .await
        .unwrap();
    let proxy = FaultProxy::start(&acceptor.url()).await;
    let factory = ConnectionFactory::from_url(&proxy.url()).unwrap();
    // With one session, a completed round trip proves that all earlier sends were confirmed.
    (
        acceptor,
        proxy,
        JmsTemplate::builder(factory)
            .session_pool_size(1)
            .reply_timeout(HANG_TIMEOUT),
    )
}

#[tokio::test]
async fn replies_can_be_correlated_by_the_message_id_of_the_request() {
    let fixture = Fixture::start();
    let (_acceptor, _proxy, remote) = behind_proxy(&fixture).await;
    let responder = Responder::new(&fixture);
    for template in [fixture.template(), remote.build().unwrap()] {
        let calls: Vec<_> = (0..10).map(|number| call(&template, number)).collect();
        let mut requests = responder.receive(10).await;
        for request in &mut requests {
            let headers = request.headers_mut();
            headers.correlation_id = headers.message_id.as_ref().map(|id| id.to_string().into());
        }
        responder.echo(&requests).await;
        for (number, call) in calls.into_iter().enumerate() {
            assert_eq!(result(call).await.unwrap(), number);
        }
    }
}

#[tokio::test]
async fn pending_request_fails_if_the_temporary_reply_queue_is_lost() {
    let fixture = Fixture::start();
    let (acceptor, proxy, builder) = behind_proxy(&fixture).await;
    let (template, responder) = (builder.build().unwrap(), Responder::new(&fixture));
    let waiting = call(&template, 1);
    responder.receive(1).await;
    responder.round_trip(&template, 2).await;

    proxy.go_offline();
    assert!(matches!(
        result(waiting).await,
        Err(TemplateError::ReplyQueueLost(_))
    ));
    assert!(matches!(
        result(call(&template, 3)).await,
        Err(TemplateError::Client(_))
    ));
    proxy.set_target(&acceptor.url());
    responder.round_trip(&template, 4).await;
    wait_until("the old reply queue is deleted", || {
        temporary_queues(&fixture) == 1
    })
    .await;
}

#[tokio::test]
async fn reply_sent_to_a_fixed_reply_queue_during_an_outage_arrives_after_reconnecting() {
    let fixture = Fixture::start();
    let (acceptor, proxy, builder) = behind_proxy(&fixture).await;
    let template = builder.reply_destination("replies").build().unwrap();
    let responder = Responder::new(&fixture);
    let waiting = call(&template, 1);
    let request = responder.receive(1).await;
    responder.round_trip(&template, 2).await;

    proxy.go_offline();
    wait_for_disconnect(&template).await;
    responder.echo(&request).await;
    proxy.set_target(&acceptor.url());
    assert_eq!(result(waiting).await.unwrap(), 1);
}

async fn wait_for_disconnect(template: &JmsTemplate) {
    or_timeout(template.from("empty").receive())
        .await
        .unwrap_err();
}
