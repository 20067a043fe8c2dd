//! A saga with one queue: the order of its messages and sends, its replies and its timeouts.

use std::sync::atomic::Ordering;

use corriere::prelude::*;
use corriere::sql::{SagaError, Sagas};
use corriere::testing::RunningTestApp;
use corriere_tests::client_helpers::or_timeout;
use corriere_tests::log_capture::LogCapture;

use super::hard_cases::count;
use super::tally::{Fault, Tally, set_fault};
use super::{start_with, test_app};

const CARTS: Queue<Event, Vec<String>> = Queue::new("carts");
const RESERVATIONS: Queue<String> = Queue::new("reservations");
const RECEIPTS: Queue<Vec<String>> = Queue::new("receipts");
const REMINDERS: Queue<String> = Queue::new("reminders");

#[derive(Serialize, Deserialize)]
enum Event {
    Open(u32),
    Add(Item),
    Show(u32),
    Snooze(u32),
    Close(u32),
}

#[derive(Serialize, Deserialize)]
struct Item(u32, String);

impl Item {
    fn cart(&self) -> u32 {
        self.0
    }
}

#[derive(Serialize, Deserialize)]
struct Cart(Vec<String>);

#[corriere::saga(queue = CARTS, key = self, key_type = u32, redelivery(maximum_redeliveries = 2))]
impl Cart {
    #[start(Event::Open, restart_completed)]
    async fn opened(cart: u32, fault: Bean<Fault>) -> anyhow::Result<(Self, Vec<String>)> {
        anyhow::ensure!(!fault.0.load(Ordering::SeqCst), "the shop is closed");
        Ok((Self(Vec::new()), vec![format!("opened {cart}")]))
    }

    #[on(Event::Add, key = cart())]
    async fn added(&mut self, item: Item, saga: &mut Saga<Self>) -> anyhow::Result<()> {
        anyhow::ensure!(item.1 != "poison", "not for sale");
        saga.send(RESERVATIONS, &item.1);
        self.0.push(item.1);
        Ok(())
    }

    #[on(Event::Show)]
    async fn shown(&self, _cart: u32) -> Vec<String> {
        self.0.clone()
    }

    #[missing(Event::Show)]
    async fn not_found(cart: u32) -> Vec<String> {
        vec![format!("no cart {cart}")]
    }

    #[on(Event::Snooze, ignore_late)]
    async fn snoozed(&mut self, _cart: u32, saga: &mut Saga<Self>) {
        saga.timeout_with(Self::REMINDED, saga.now() + secs(1), &self.0.len());
    }

    #[on(Event::Close)]
    async fn closed(&mut self, _cart: u32, saga: &mut Saga<Self>) {
        saga.send(RECEIPTS, &self.0);
        saga.complete();
    }

    #[timeout]
    async fn reminded(
        &mut self,
        items: usize,
        #[header("tenant")] tenant: String,
        saga: &mut Saga<Self>,
    ) {
        let cart: u32 = saga.key();
        saga.send(
            REMINDERS,
            &format!(
                "{tenant}: cart {cart} had {items}, and has {}",
                self.0.len()
            ),
        );
    }
}

fn add(cart: u32, item: &str) -> Event {
    Event::Add(Item(cart, item.to_owned()))
}

async fn send(app: &RunningTestApp, events: impl IntoIterator<Item = Event>) {
    for event in events {
        app.template()
            .to(CARTS)
            .property("tenant", "acme")
            .convert_and_send(&event)
            .await
            .unwrap();
    }
}

/// Returns the reply or the error. The clock stands still, so neither can come from a timeout.
async fn request(app: &RunningTestApp, event: Event) -> String {
    match or_timeout(app.template().to(CARTS).convert_send_and_receive(&event)).await {
        Ok(reply) => reply.join(" "),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn log_has_no_key_of_an_instance() {
    const CART: u32 = 4_111_111_111;
    let (log, _guard) = LogCapture::capture();
    let directory = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/test.db", directory.path().display());
    let app = start_with(&url, Cart::DEFS).await;
    let late = [Event::Snooze(CART), add(CART, "a")];
    send(&app, [Event::Open(CART), Event::Close(CART)]).await;
    send(&app, late).await;
    app.idle().await;

    for event in ["message ignored", "of saga `cart`"] {
        let lines = log.lines_containing(&[event, "message_id="]);
        assert_eq!(lines.len(), 1, "{}", log.text());
    }
    assert_eq!(log.lines_with(&CART.to_string()), 0, "{}", log.text());
}

pub(super) async fn early_messages_are_applied_in_order_before_later_ones(url: &str) {
    let app = start_with(url, Cart::DEFS).await.stop().await;
    send(
        &app,
        [
            add(1, "a"),
            add(1, "b"),
            Event::Open(1),
            add(1, "c"),
            Event::Close(1),
        ],
    )
    .await;
    let app = app.start().await;
    assert_eq!(app.take_one(RECEIPTS).await, ["a", "b", "c"]);
    assert_eq!(count(app.idle().await, "corriere_saga_held").await, 0);
}

pub(super) async fn each_early_message_waits_for_its_own_hour(url: &str) {
    let app = start_with(url, Cart::DEFS).await;
    for item in ["a", "b", "c"] {
        send(&app, [add(1, item)]).await;
        app.idle().await.advance(secs(1_800));
    }
    assert_eq!(app.idle().await.dead_letters(CARTS).await.len(), 2);
    send(&app, [Event::Open(1), Event::Close(1)]).await;
    assert_eq!(app.take_one(RECEIPTS).await, ["c"]);
}

pub(super) async fn failing_message_holds_back_only_its_own_instance(url: &str) {
    for (ack, failing, healthy) in [("auto", 1, 2), ("transacted", 3, 4)] {
        let app = start_with(url, Cart::DEFS.set("ack", ack)).await;
        send(
            &app,
            [
                Event::Open(failing),
                add(failing, "poison"),
                add(failing, "a"),
                Event::Close(failing),
            ],
        )
        .await;
        send(
            &app,
            [
                Event::Open(healthy),
                add(healthy, "b"),
                Event::Close(healthy),
            ],
        )
        .await;
        assert_eq!(app.take_one(RECEIPTS).await, ["b"]);
        assert!(
            request(&app, Event::Show(failing))
                .await
                .contains("is failing on an earlier message")
        );
        assert_eq!(app.idle().await.dead_letters(CARTS).await.len(), 1);

        // The attempts survive a restart.
        app.advance(secs(1));
        app.idle().await.assert_empty(RECEIPTS);
        let app = app.restart().await;
        app.advance(secs(3));
        assert_eq!(app.take_one(RECEIPTS).await, ["a"]);
        let dead_letters = app.idle().await.dead_letters(CARTS).await;
        assert!(
            dead_letters.len() == 1 && format!("{dead_letters:?}").contains("not for sale"),
            "{dead_letters:?}"
        );
        app.into_application().stop().await;
    }
}

pub(super) async fn failing_start_is_retried_before_the_early_messages(url: &str) {
    let app = start_with(url, Cart::DEFS).await;
    set_fault(&app, true);
    send(
        &app,
        [add(1, "a"), Event::Open(1), add(1, "b"), Event::Close(1)],
    )
    .await;
    set_fault(app.idle().await, false);
    app.advance(secs(1));
    assert_eq!(app.take_one(RECEIPTS).await, ["a", "b"]);
}

pub(super) async fn sends_keep_their_order_after_a_rejection(url: &str) {
    let app = start_with(url, Cart::DEFS).await;
    app.fail_next_send(RESERVATIONS);
    send(&app, [Event::Open(1), add(1, "reserve"), add(1, "release")]).await;
    for expected in ["reserve", "release"] {
        assert_eq!(app.take_one(RESERVATIONS).await, expected);
    }
}

pub(super) async fn request_is_answered_at_every_stage(url: &str) {
    let app = test_app(url).listeners(Cart::DEFS).over_tcp().start().await;
    assert_eq!(request(&app, Event::Show(1)).await, "no cart 1");
    assert!(
        request(&app, Event::Close(1))
            .await
            .contains("has not started")
    );
    assert_eq!(count(&app, "corriere_saga").await, 0);

    send(&app, [add(1, "a")]).await;
    assert_eq!(request(&app, Event::Open(1)).await, "opened 1");
    assert_eq!(request(&app, Event::Show(1)).await, "a");
    assert!(
        request(&app, Event::Open(1))
            .await
            .contains("has already started")
    );

    send(&app, [Event::Close(1)]).await;
    assert_eq!(request(&app, Event::Show(1)).await, "no cart 1");
    assert!(
        request(&app, Event::Close(1))
            .await
            .contains("has completed")
    );
}

pub(super) async fn late_message_is_dead_lettered_unless_it_is_ignored_or_starts_again(url: &str) {
    let app = start_with(url, Cart::DEFS).await;
    send(
        &app,
        [
            Event::Open(1),
            add(1, "a"),
            Event::Close(1),
            add(1, "late"),
            Event::Snooze(1),
        ],
    )
    .await;
    let dead_letters = app.idle().await.dead_letters(CARTS).await;
    assert!(
        dead_letters.len() == 1 && format!("{dead_letters:?}").contains("has completed"),
        "{dead_letters:?}"
    );
    assert_eq!(
        count(&app, "corriere_saga WHERE status = 'completed'").await,
        1
    );

    send(&app, [Event::Open(1), add(1, "b")]).await;
    let beans = app.idle().await.application().beans();
    let carts = Sagas::<Cart>::new(beans).unwrap();
    let cart = tokio::spawn(async move { carts.find(1).await })
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert!(cart.state.0 == ["b"] && !cart.is_completed);
    assert!(matches!(
        Sagas::<Tally>::new(beans),
        Err(SagaError::NotStarted("tally"))
    ));
}

pub(super) async fn timeout_has_its_payload_and_headers_and_waits_for_earlier_messages(url: &str) {
    let app = start_with(url, Cart::DEFS).await;
    send(
        &app,
        [
            Event::Open(1),
            add(1, "a"),
            Event::Snooze(1),
            add(1, "poison"),
            add(1, "b"),
        ],
    )
    .await;
    for delay in [1, 3] {
        app.idle()
            .await
            .assert_empty(REMINDERS)
            .advance(secs(delay));
    }

    assert_eq!(
        app.take_one(REMINDERS).await,
        "acme: cart 1 had 1, and has 2"
    );
}

#[test]
fn input_that_cannot_work_fails_startup() {
    let rival = ListenerDef::new("rival", async || {}).queue("carts");
    for (listeners, expected) in [
        (vec![Cart::DEFS, rival], "listener `rival` would also take"),
        (
            vec![Tally::OPENED, Tally::ADDED.queue("openings")],
            "listener `tally_added` would also take",
        ),
        (
            vec![Cart::DEF.set("selector", "a = 1")],
            "the saga's timeouts travel through it",
        ),
        (
            vec![Tally::ALARM_DEF.queue("other")],
            "the saga sends to this listener's queue",
        ),
        (
            vec![Tally::ADDED.topic("entries")],
            "`topic = …` in the method's attribute",
        ),
    ] {
        let error = Application::without_config()
            .listeners(listeners)
            .bean(Fault::default())
            .check()
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
