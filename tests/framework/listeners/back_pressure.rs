//! A healthy message whose handler meets a full destination.

use std::pin::Pin;
use std::sync::{Arc, Weak};

use corriere::prelude::*;
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_core::client::{Access, Output, OwnedSession, SessionOwner};
use corriere_core::{AcknowledgeMode, ConnectionFactory, SendOptions};
use corriere_tests::client_helpers::{next, or_timeout, queue, wait_until};

#[corriere::test]
async fn message_keeps_its_place_when_the_broker_crashes_during_its_delay(app: TestApp) {
    let forward = ListenerDef::new("forward", async |number: u32| number)
        .queue("in")
        .set("send_to", "out");
    let app = app
        .config("broker.policies.out = { queue = 'out', max_messages = 1, full_policy = 'fail' }");
    let app = app.listeners(forward.clone()).start().await;
    app.send("out", &0).await;
    app.send("in", &1).await;
    app.settled(forward.clone()).await.delayed().times(1);
    app.send("in", &2).await;
    assert_eq!(app.take_one::<u32>("out").await, 0);
    app.settled(forward).await;

    assert_eq!(app.crash().await.take_one::<u32>("out").await, 1);
}

#[corriere::test]
async fn reply_timeout_costs_an_attempt_only_if_the_broker_has_accepted_the_request(app: TestApp) {
    let ask = ListenerDef::new("ask", async |number: u32, template: Bean<JmsTemplate>| {
        template
            .to("questions")
            .convert_send_and_receive::<_, u32>(&number)
            .await
            .map(drop)
    });
    let ask = ask.queue("in");
    let app = app.config(
        "[broker]
        send_timeout = '1h'
        redelivery.maximum_redeliveries = 0
        policies.questions = { queue = 'questions', max_messages = 1 }",
    );
    let app = app.listeners(ask.clone()).start().await;
    let container = app.application().listener_registry().get("ask").unwrap();

    // A handler may use twice the limit, so the first request fits and the second is blocked.
    app.send("questions", &0).await;
    for number in 1..=2 {
        app.send("in", &number).await;
        app.settled(ask.clone()).await;
        app.advance(secs(30));
        wait_until("the request has timed out", || {
            container.status().failed == number
        })
        .await;
    }

    let stats = app.settled(ask).await;
    stats.dead_lettered().times(1).delayed().times(1);
    assert!(
        stats.failures()[1].ends_with("has not accepted the request"),
        "{:?}",
        stats.failures()
    );
}

enum NoOwner {}

impl SessionOwner for NoOwner {
    fn hold(&self, _: usize, _: &mut dyn FnMut() -> Option<Output>) {
        match *self {}
    }

    fn replace_held(&self, _: &mut dyn FnMut() -> Option<Vec<Output>>) {
        match *self {}
    }

    fn visit_inputs(&self, _: &mut dyn FnMut(&Message)) {
        match *self {}
    }

    fn hold_ack(&self, _: &dyn Fn(&Delivery) -> bool) -> bool {
        match *self {}
    }

    fn try_turn(&self, _: Access) -> bool {
        match *self {}
    }

    fn wait_for_turn(
        &self,
        _: &'static str,
        _: Access,
    ) -> Pin<Box<dyn Future<Output = Result<(), corriere_core::JmsError>> + Send + '_>> {
        match *self {}
    }
}

/// The runtime has one thread, so the broker's answer cannot arrive between the commit and the
/// close.
#[tokio::test]
async fn message_is_redelivered_if_its_consumer_closes_before_the_rejection_of_its_commit_arrives()
{
    let config = "broker.policies.out = { queue = 'out', max_messages = 1, full_policy = 'fail' }";
    let app = TestApp::new().config(config).start().await;
    app.send("out", &0).await;
    app.send("in", &1).await;
    let broker = Arc::new(app.broker().clone());
    let acceptor = Acceptor::bind("tcp://127.0.0.1:0", broker, AcceptorOptions::default())
        .await
        .unwrap();
    let connection = ConnectionFactory::from_url(&acceptor.url())
        .unwrap()
        .create_connection()
        .await
        .unwrap();
    connection.start().unwrap();
    let session = connection
        .create_session(AcknowledgeMode::Transacted)
        .await
        .unwrap();
    let owned = OwnedSession::new(&session, Weak::<NoOwner>::new());
    let consumer = session.create_consumer(&queue("in")).await.unwrap();
    let delivery = next(&consumer).await;

    let (_, reply) = owned
        .prepare_reply(
            &queue("out"),
            Message::from_text("reply"),
            &SendOptions::default(),
        )
        .unwrap();
    let (transaction, mut sending) = (owned.begin(), owned.sending());
    sending.submit_in(&transaction, 0, reply.as_slice(), true);
    assert!(
        sending.rejections().await.is_empty(),
        "a remote broker reports the rejection at the commit"
    );
    let commit = owned.commit(0, transaction, [&delivery].into_iter());
    owned.close_consumer(&delivery);
    assert!(
        or_timeout(commit.rejection())
            .await
            .unwrap()
            .error
            .is_full()
    );

    assert_eq!(app.take_one::<u32>("in").await, 1);
}
