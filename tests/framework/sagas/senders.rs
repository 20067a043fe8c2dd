//! The `JMSXUserID` of the messages that an instance has held.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere::prelude::*;
use corriere_core::identity::MESSAGE_KEY;
use corriere_sql::saga::SagaStore;
use corriere_tests::application_helpers::start_application;
use corriere_tests::client_helpers::{or_timeout, wait_until};

const BROKER: &str = "
[broker]
name = 'saga-senders'
persistent = false
listen = ['tcp://127.0.0.1:0']
users.shop = { password = 'secret', groups = ['admins'] }
users.ada = { password = 'secret', groups = ['admins'] }
users.eve = { password = 'secret', groups = ['admins'] }
";

#[derive(Default)]
struct Votes {
    /// The text and the sender of each call.
    calls: Mutex<Vec<String>>,
    last: Mutex<Option<Message>>,
    is_closed: AtomicBool,
}

#[derive(Serialize, Deserialize)]
struct Ballot(u32);

#[corriere::saga(header = "ballot")]
impl Ballot {
    #[start(queue = "ballots")]
    async fn opened(_text: String) -> Self {
        Self(0)
    }

    #[on(queue = "votes")]
    async fn voted(
        &mut self,
        text: String,
        delivery: Delivery,
        votes: Bean<Votes>,
    ) -> Result<(), ListenerError> {
        let is_closed = votes.is_closed.load(Ordering::SeqCst);
        let sender: Option<String> = delivery.property("JMSXUserID")?;
        *votes.last.lock().unwrap() = Some(delivery.into_message());
        let call = format!("{text} {}", sender.unwrap_or_default());
        votes.calls.lock().unwrap().push(call);
        if is_closed {
            return Err(ListenerError::dead_letter("the ballot is closed"));
        }
        self.0 += 1;
        Ok(())
    }
}

async fn wait_for_events(store: &SagaStore, expected: usize) {
    or_timeout(async {
        while store
            .find("ballot", "a")
            .await
            .unwrap()
            .is_none_or(|instance| instance.record.history.len() < expected)
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_message_returns_with_its_sender_and_an_imitation_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_application(BROKER).await;
    let login = |user: &str| {
        let url = &broker.listen_urls()[0];
        Application::without_config()
            .listeners([])
            .url(format!("{url}?jms.userName={user}&jms.password=secret"))
    };
    let ada = login("ada").start().await.unwrap();
    let eve = login("eve").start().await.unwrap();
    let database = format!("sqlite:{}/sagas.db", directory.path().display());
    let app = login("shop").set("data_sources.db.url", database);
    let app = app.listeners(Ballot::DEFS).bean(Votes::default());
    let app = app.start().await.unwrap();
    let store = app.bean::<Bean<SagaStore>>("db").unwrap();
    let votes = app.bean_by_type::<Bean<Votes>>().unwrap();
    let send = async |queue: &str, text: &str| {
        let template = ada.template().unwrap();
        let send = template.to(queue).property("ballot", "a");
        send.convert_and_send(text).await.unwrap();
    };
    let wait_for_calls = async |expected: &[&str]| {
        let calls = || votes.calls.lock().unwrap().clone();
        wait_until("the method is called", || calls().len() >= expected.len()).await;
        assert_eq!(calls(), expected);
    };

    // The vote is held because it is early, and then because it has failed.
    votes.is_closed.store(true, Ordering::SeqCst);
    send("votes", "yes").await;
    wait_for_events(&store, 1).await;
    send("ballots", "open").await;
    wait_for_calls(&["yes ada"]).await;
    wait_for_events(&store, 3).await;

    // This message has the key and the body of the held message, but one other property.
    let held = votes.last.lock().unwrap().take().unwrap();
    let mut imitation = Message::from_text(held.text().unwrap());
    for (name, value) in held.properties().iter() {
        if !name.starts_with("JMS") {
            imitation.set_property(name, value.clone()).unwrap();
        }
    }
    assert!(imitation.properties().get(MESSAGE_KEY).is_some());
    imitation.set_property("ballot", "b").unwrap();
    let template = eve.template().unwrap();
    let start = template.to("ballots").property("ballot", "b");
    start.convert_and_send("open").await.unwrap();
    or_timeout(async {
        while store.find("ballot", "b").await.unwrap().is_none() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    template.to("votes").send(&imitation).await.unwrap();
    wait_for_calls(&["yes ada", "yes eve"]).await;

    votes.is_closed.store(false, Ordering::SeqCst);
    store.retry("ballot", "a").await.unwrap();
    wait_for_calls(&["yes ada", "yes eve", "yes ada"]).await;
    for app in [app, ada, eve, broker] {
        app.stop().await;
    }
}
