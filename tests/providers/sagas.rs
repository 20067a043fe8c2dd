//! Runs a saga against each kind of broker.

use ::corriere::prelude::*;
use corriere_tests::client_helpers::wait_until;

use crate::peer::{Peer, or_timeout};

over_each_peer! {
    saga_receives_an_early_message_and_a_timeout as "Framework: sagas",
    saga_shares_its_subscription_or_names_virtual_topics,
}

#[derive(Serialize, Deserialize)]
struct Basket {
    items: Vec<String>,
    receipts: String,
}

#[::corriere::saga(header = "basket")]
impl Basket {
    #[start(queue = "opened")]
    async fn opened(receipts: String) -> Self {
        Self {
            items: Vec::new(),
            receipts,
        }
    }

    #[on(queue = "added")]
    async fn added(&mut self, item: String, saga: &mut Saga<Self>) {
        self.items.push(item);
        saga.timeout(Self::CLOSED, std::time::Duration::from_millis(1));
    }

    #[timeout]
    async fn closed(&mut self, saga: &mut Saga<Self>) {
        saga.send(&self.receipts, &self.items);
        saga.complete();
    }
}

async fn saga_receives_an_early_message_and_a_timeout(peer: &Peer) {
    let [opened, added, receipts] = ["opened", "added", "receipts"].map(|name| peer.queue(name));
    let directory = tempfile::tempdir().unwrap();
    let builder = Application::without_config()
        .listeners([
            Basket::OPENED.queue(opened.name()),
            Basket::ADDED.queue(added.name()),
            Basket::CLOSED_DEF,
        ])
        .connection_factory("broker", peer.factory(""))
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/sagas.db", directory.path().display()),
        );
    let app = or_timeout(builder.start()).await.unwrap();
    let template = app
        .template()
        .unwrap()
        .with_receive_timeout(ReceiveTimeout::Indefinite);

    template
        .to(&added)
        .property("basket", 7)
        .convert_and_send("tea")
        .await
        .unwrap();
    wait_until("the early message is held", || {
        app.listener_registry()
            .get("basket_added")
            .unwrap()
            .status()
            .handled
            == 1
    })
    .await;
    template
        .to(&opened)
        .property("basket", 7)
        .convert_and_send(receipts.name())
        .await
        .unwrap();
    let items = or_timeout(template.receive_and_convert_from::<Vec<String>>(&receipts))
        .await
        .unwrap();
    assert_eq!(items.unwrap(), ["tea"]);
    or_timeout(app.stop()).await;
}

#[derive(Serialize, Deserialize)]
struct Rumour {}

#[::corriere::saga(topic = "rumours", key = self)]
impl Rumour {
    #[start]
    async fn heard(_text: String) -> Self {
        Self {}
    }
}

async fn saga_shares_its_subscription_or_names_virtual_topics(peer: &Peer) {
    let directory = tempfile::tempdir().unwrap();
    let builder = Application::without_config()
        .listeners([Rumour::DEF.topic(peer.topic("rumours").name())])
        .connection_factory("broker", peer.factory(""))
        .set(
            "data_sources.db.url",
            format!("sqlite:{}/sagas.db", directory.path().display()),
        );
    let started = or_timeout(builder.start()).await;
    if peer.is_corriere() || peer.uses_kit() {
        let app = started.unwrap();
        or_timeout(app.listener_registry().get("rumour").unwrap().ready()).await;
        or_timeout(app.stop()).await;
    } else {
        assert!(
            started
                .unwrap_err()
                .to_string()
                .contains("use a virtual topic")
        );
    }
}
