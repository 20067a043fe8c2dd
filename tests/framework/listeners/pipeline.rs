//! Tests the guarantees of pipelined settlement, in which a worker starts the next handler before
//! the broker has confirmed the previous reply or commit.
//!
//! The listeners connect through `slow://NAME`, which can withhold the broker's responses and
//! reject sends.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use corriere::core::{ConnectionFactory, SendOptions};
use corriere::listener::ListenerDef;
use corriere::listener_container::{DeliveryOutcome, ListenerContainer};
use corriere::middleware::{ErrorHandler, async_trait};
use corriere::prelude::*;
use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_container::internal::SuspendInternals;
use corriere_container::listener::AckMode;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::DestinationPattern;
use corriere_core::provider::{
    Capabilities, Capability, Command, Confirmation, Confirmer, ProviderConnection, ProviderError,
    ProviderScheme, Receipt,
};
use corriere_tests::client_helpers::run_other_tasks;
use corriere_tests::interceptor::{Interceptor, intercepted_provider};
use tokio::sync::watch;

use crate::listeners::support::{Fixture, Log, json, queue, text_of, wait_until, with_timeout};

const MODES: [AckMode; 2] = [AckMode::Auto, AckMode::Transacted];

inventory::submit! {
    ProviderScheme { scheme: "slow", open: |name| intercepted_provider(name, || SlowLink) }
}

thread_local! {
    /// Each test runs its listeners on its own thread.
    static LINK: RefCell<LinkState> = RefCell::default();
}

#[derive(Default)]
struct LinkState {
    /// Whether the responses to commits and to non-transacted sends and acks are withheld.
    is_withholding: watch::Sender<bool>,
    /// The text of the message whose sends are rejected.
    rejected: Option<&'static str>,
    /// If set, sends never reach the broker or get a response, as if their destination were full.
    blocked: Option<Vec<Confirmer>>,
    /// Whether the link hides broker-side redelivery. The container then treats the broker like
    /// ActiveMQ.
    hides_capabilities: bool,
    commits: usize,
    /// The highest delivery number that has been reported with `MarkDelivered`.
    marked_delivered: u64,
}

#[derive(Debug)]
struct SlowLink;

impl Interceptor for SlowLink {
    fn capabilities(&self, broker: &dyn ProviderConnection) -> Capabilities {
        if LINK.with_borrow(|link| link.hides_capabilities) {
            Capabilities::of(&[
                Capability::ExplicitCredit,
                Capability::IndividualAcknowledge,
                Capability::DupsOkAcknowledge,
            ])
        } else {
            broker.capabilities()
        }
    }

    fn submit(&self, broker: &dyn ProviderConnection, command: Command) -> Receipt {
        match &command {
            Command::Send(send)
                if LINK.with_borrow(|it| it.rejected == Some(text_of(&send.message).as_str())) =>
            {
                return Receipt::ready(Err(ProviderError::Security {
                    reason: "rejected".to_owned(),
                }));
            }
            Command::Send(_) if LINK.with_borrow(|link| link.blocked.is_some()) => {
                let (confirmer, receipt) = Receipt::pending();
                LINK.with_borrow_mut(|link| link.blocked.get_or_insert_default().push(confirmer));
                return receipt;
            }
            Command::MarkDelivered { number, .. } => {
                let number = *number;
                LINK.with_borrow_mut(|link| link.marked_delivered = number);
                return broker.submit(command);
            }
            Command::Send(send) if send.transaction.is_none() => {}
            Command::Acknowledge(ack) if ack.transaction.is_none() => {}
            Command::Commit { .. } => LINK.with_borrow_mut(|link| link.commits += 1),
            _ => return broker.submit(command),
        }

        let (response, (confirmer, receipt)) = (broker.submit(command), Receipt::pending());
        let mut is_withholding = LINK.with_borrow(|link| link.is_withholding.subscribe());
        tokio::spawn(async move {
            if is_withholding
                .wait_for(|is_withholding| !is_withholding)
                .await
                .is_ok()
            {
                confirmer.confirm(response.await);
            }
        });
        receipt
    }
}

fn withhold_responses(is_withholding: bool) {
    LINK.with_borrow(|link| link.is_withholding.send_replace(is_withholding));
}

fn block_sends() {
    LINK.with_borrow_mut(|link| link.blocked = Some(Vec::new()));
}

fn has_blocked_send() -> bool {
    LINK.with_borrow(|link| link.blocked.as_ref().is_some_and(|it| !it.is_empty()))
}

/// Confirms the blocked sends, whose messages are lost, and lets later sends through.
fn unblock_sends() {
    for confirmer in LINK.with_borrow_mut(|link| link.blocked.take()).unwrap() {
        confirmer.confirm(Ok(Confirmation::Done));
    }
}

fn reject(text: Option<&'static str>) {
    LINK.with_borrow_mut(|link| link.rejected = text);
}

/// Creates a fixture whose queue `in` holds `texts`.
async fn fixture_with(texts: &[&str]) -> Fixture {
    LINK.take();
    let fixture = Fixture::new().await;
    for text in texts {
        fixture.send("in", text).await;
    }
    fixture
}

async fn start(fixture: &Fixture, listener: ListenerDef, mode: AckMode) -> ListenerContainer {
    start_with(fixture, listener, mode, |_| {}).await
}

async fn start_with(
    fixture: &Fixture,
    listener: ListenerDef,
    mode: AckMode,
    configure: impl FnOnce(&mut ContainerSettings),
) -> ListenerContainer {
    let factory =
        ConnectionFactory::from_url(&format!("slow://{}", fixture.broker.name())).unwrap();
    let configure = |settings: &mut ContainerSettings| {
        (settings.factory, settings.acknowledge, settings.prefetch) = (factory, mode, Some(100));
        configure(settings);
    };
    fixture.start_with(listener, configure).await
}

async fn outputs(fixture: &Fixture) -> Vec<String> {
    fixture
        .drain("out")
        .await
        .iter()
        .map(|delivery| text_of(delivery))
        .collect()
}

/// Logs the text, with a `*` if the message is redelivered. `slow` waits for the test's gate.
#[jms_listener(queue = "in", send_to = "out")]
async fn forward(text: String, delivery: Delivery, log: Bean<Log>) -> String {
    log.add(if delivery.headers().redelivered() {
        format!("{text}*")
    } else {
        text.clone()
    });
    if text == "slow" {
        log.pass_gate().await;
    }
    text
}

#[tokio::test]
async fn input_is_acknowledged_only_after_its_output_is_accepted() {
    let fixture = fixture_with(&["a", "b", "c"]).await;
    withhold_responses(true);
    let container = start(&fixture, forward::DEF, AckMode::Auto).await;
    fixture.log.wait_for(3).await;
    run_other_tasks().await;
    assert_eq!(fixture.counts("in").acknowledged, 0);
    assert_eq!(
        (container.status().busy, container.status().handled),
        (1, 0)
    );

    withhold_responses(false);
    fixture.wait_until_empty("in").await;
    assert_eq!(outputs(&fixture).await, ["a", "b", "c"]);
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled; 3]);
}

#[tokio::test]
async fn transacted_messages_that_finish_during_a_commit_share_the_next_one() {
    let fixture = fixture_with(&["a"]).await;
    withhold_responses(true);
    let _container = start(&fixture, forward::DEF, AckMode::Transacted).await;
    wait_until("the first commit", || fixture.counts("out").enqueued == 1).await;
    for text in ["b", "c", "d"] {
        fixture.send("in", text).await;
    }
    fixture.log.wait_for(4).await;
    assert_eq!(
        (
            fixture.counts("in").acknowledged,
            fixture.counts("out").enqueued
        ),
        (1, 1)
    );

    withhold_responses(false);
    fixture.reports.wait_for(4).await;
    assert_eq!(
        (
            fixture.counts("in").acknowledged,
            fixture.counts("out").enqueued
        ),
        (4, 4)
    );
    assert_eq!(LINK.with_borrow(|link| link.commits), 2);
}

#[tokio::test]
async fn outputs_keep_their_order_after_a_rejected_send() {
    for mode in MODES {
        let fixture = fixture_with(&["a", "b", "c", "d", "slow", "f"]).await;
        reject(Some("c"));
        let _container = start(&fixture, forward::DEF, mode).await;
        let reports = fixture.reports.wait_for(3).await;
        assert_eq!(reports[2].outcome, DeliveryOutcome::Redelivered, "{mode:?}");
        assert!(
            reports[2]
                .failure
                .as_ref()
                .unwrap()
                .contains("cannot send reply"),
            "{reports:?}"
        );
        // The handler that was running during the rejection must not overtake `c` either.
        fixture.log.gate.add_permits(2);
        run_other_tasks().await;
        assert_eq!(outputs(&fixture).await, ["a", "b"], "{mode:?}");

        reject(None);
        fixture.clock.advance(secs(2));
        fixture.wait_until_empty("in").await;
        assert_eq!(outputs(&fixture).await, ["c", "d", "slow", "f"], "{mode:?}");
        assert_eq!(
            fixture.log.all(),
            ["a", "b", "c", "d", "slow", "c*", "d*", "slow*", "f"],
            "{mode:?}"
        );
    }
}

#[tokio::test]
async fn rejected_send_repeats_only_the_handlers_of_its_own_group() {
    for mode in MODES {
        let fixture = fixture_with(&[]).await;
        for text in ["a1", "b1", "a2", "b2", "a3"] {
            let mut message = json(text);
            message
                .set_property(corriere_core::message::GROUP_ID, &text[..1])
                .unwrap();
            fixture.send_message("in", &message).await;
        }
        reject(Some("b1"));
        let _container = start(&fixture, forward::DEF, mode).await;
        fixture.reports.wait_for(4).await;
        assert_eq!(outputs(&fixture).await, ["a1", "a2", "a3"], "{mode:?}");

        reject(None);
        fixture.clock.advance(secs(2));
        fixture.wait_until_empty("in").await;
        assert_eq!(outputs(&fixture).await, ["b1", "b2"], "{mode:?}");
        assert_eq!(
            fixture.log.all(),
            ["a1", "b1", "a2", "b2", "a3", "b1*", "b2*"],
            "{mode:?}"
        );
    }
}

#[tokio::test]
async fn rejected_send_costs_only_its_own_input_an_attempt() {
    for mode in MODES {
        let fixture = fixture_with(&["a", "b", "c", "d", "e"]).await;
        reject(Some("c"));
        let no_redeliveries =
            |it: &mut ContainerSettings| it.options.redelivery.maximum_redeliveries = Some(Some(0));
        let _container = start_with(&fixture, forward::DEF, mode, no_redeliveries).await;
        fixture.wait_until_empty("in").await;
        assert_eq!(outputs(&fixture).await, ["a", "b", "d", "e"], "{mode:?}");
        let dead = fixture.drain("DLQ.in").await;
        assert_eq!(
            dead.iter().map(|it| text_of(it)).collect::<Vec<_>>(),
            ["c"],
            "{mode:?}"
        );
    }
}

struct DeadLetters;

#[async_trait]
impl ErrorHandler for DeadLetters {
    async fn on_error(&self, _: &ListenerError, invocation: &Invocation) -> Disposition {
        // Neither call may wait for the message that this method is deciding on.
        invocation
            .session()
            .send(&queue("errors"), &json("error"), &SendOptions::default())
            .await
            .unwrap();
        invocation.session().requeue().await.unwrap_err();
        Disposition::DeadLetter
    }
}

#[jms_listener(queue = "in")]
async fn misroute(text: String, log: Bean<Log>) -> Reply<String> {
    log.add(text.clone());
    // The broker rejects a send to a wildcard.
    let destination = queue(if text == "c" { "out.>" } else { "out" });
    Reply::new(text).to(destination)
}

#[corriere::test]
async fn later_handlers_do_not_run_again_if_the_rejected_input_is_dead_lettered(app: TestApp) {
    let app = app
        .config("[listeners.misroute]\nack = 'transacted'\nprefetch = 100")
        .bean(Log::default());
    let app = app
        .listeners([misroute::DEF])
        .customize(|app| app.error_handler(DeadLetters))
        .start()
        .await;
    let container = app
        .application()
        .listener_registry()
        .get("misroute")
        .unwrap();
    container.pause().unwrap();
    wait_until("the consumer is closed", || {
        container.status().subscribed == 0
    })
    .await;
    for text in ["a", "b", "c", "d", "e"] {
        app.send_message("in", &json(text)).await;
    }

    container.resume().unwrap();
    app.settled(misroute::DEF)
        .await
        .acked()
        .times(4)
        .dead_lettered()
        .times(1);
    for text in ["a", "b", "d", "e"] {
        assert_eq!(app.take_one::<String>("out").await, text);
    }

    assert_eq!(
        app.bean_by_type::<Bean<Log>>().all(),
        ["a", "b", "c", "d", "e"]
    );
    app.assert_empty("errors");
}

#[jms_listener(queue = "in")]
async fn sends_then_fails(
    text: String,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    let id = delivery
        .session()
        .send(&queue("out"), &json(&text), &SendOptions::default())
        .await?;
    log.add(id.to_string());
    if text == "bad" {
        Err(ListenerError::dead_letter("no"))
    } else {
        Ok(())
    }
}

#[tokio::test]
async fn failing_handler_discards_only_its_own_sends() {
    let fixture = fixture_with(&["a", "b", "bad", "d"]).await;
    let _container = start(&fixture, sends_then_fails::DEF, AckMode::Transacted).await;
    let reports = fixture.reports.wait_for(4).await;
    assert!(
        reports.iter().all(|report| report.delivery_count == 1),
        "{reports:?}"
    );
    assert_eq!(outputs(&fixture).await, ["a", "b", "d"]);
    assert_eq!(
        (
            fixture.counts("in").acknowledged,
            fixture.counts("DLQ.in").pending
        ),
        (3, 1)
    );
}

#[tokio::test]
async fn retried_send_keeps_the_message_id_that_its_handler_saw() {
    let fixture = fixture_with(&["a", "b", "c", "d"]).await;
    reject(Some("d"));
    let _container = start(&fixture, sends_then_fails::DEF, AckMode::Transacted).await;
    fixture.reports.wait_for(4).await;
    let sent = fixture.drain("out").await;
    let ids: Vec<_> = sent
        .iter()
        .map(|it| it.headers().jms_message_id().unwrap())
        .collect();
    assert_eq!(ids, fixture.log.all()[..3]);
}

#[tokio::test]
async fn settlement_does_not_wait_for_the_next_handler() {
    for mode in MODES {
        let fixture = fixture_with(&["a", "b", "c", "slow"]).await;
        let _container = start(&fixture, forward::DEF, mode).await;
        fixture.reports.wait_for(3).await;
        assert_eq!(fixture.counts("in").acknowledged, 3, "{mode:?}");
        assert_eq!(outputs(&fixture).await, ["a", "b", "c"], "{mode:?}");
    }
}

#[jms_listener(queue = "in", send_to = "out")]
async fn sends_or_replies(text: String, delivery: Delivery, log: Bean<Log>) -> Option<String> {
    log.add(&text);
    if text != "direct" {
        return Some(text);
    }
    delivery
        .session()
        .send(&queue("out"), &json(&text), &SendOptions::default())
        .await
        .unwrap();
    log.add("confirmed");
    None
}

#[tokio::test]
async fn awaited_send_outside_a_transaction_is_confirmed_after_the_earlier_replies() {
    let fixture = fixture_with(&["a", "b", "c", "direct"]).await;
    withhold_responses(true);
    let _container = start(&fixture, sends_or_replies::DEF, AckMode::Auto).await;
    fixture.log.wait_for(4).await;
    run_other_tasks().await;
    assert_eq!(
        fixture.log.all().len(),
        4,
        "the send returned before it was confirmed"
    );
    withhold_responses(false);
    fixture.wait_until_empty("in").await;
    assert_eq!(outputs(&fixture).await, ["a", "b", "c", "direct"]);
}

#[jms_listener(queue = "in", send_to = "out")]
async fn blocks_on_a_send(text: String, delivery: Delivery, log: Bean<Log>) -> String {
    if text == "blocking" {
        let send = || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .build();
            let (destination, message, options) =
                (queue("out"), json("direct"), SendOptions::default());
            runtime
                .unwrap()
                .block_on(delivery.session().send(&destination, &message, &options))
        };
        let error = std::thread::scope(|scope| scope.spawn(send).join().unwrap()).unwrap_err();
        log.add(error.to_string());
    }
    text
}

#[tokio::test]
async fn handler_that_blocks_its_worker_on_a_send_gets_an_error_instead_of_a_deadlock() {
    let fixture = fixture_with(&["a", "blocking"]).await;
    withhold_responses(true);
    let _container = start(&fixture, blocks_on_a_send::DEF, AckMode::Auto).await;
    fixture.log.wait_for(1).await;
    assert!(
        fixture.log.all()[0].contains("blocks its thread"),
        "{:?}",
        fixture.log.all()
    );
    withhold_responses(false);
    fixture.wait_until_empty("in").await;
    assert_eq!(outputs(&fixture).await, ["a", "blocking"]);
}

#[tokio::test]
async fn pool_grows_while_workers_with_a_prefetch_of_one_wait_for_their_replies() {
    let fixture = fixture_with(&["a", "b", "c", "d"]).await;
    withhold_responses(true);
    let configure = |settings: &mut ContainerSettings| {
        settings.prefetch = Some(1);
        settings.concurrency = "1-4".parse().unwrap();
    };
    let _container = start_with(&fixture, forward::DEF, AckMode::Auto, configure).await;
    fixture.log.wait_for(4).await;
    withhold_responses(false);
    fixture.wait_until_empty("in").await;
}

#[jms_listener(queue = "in")]
async fn takes_session(text: String, _session: Session, log: Bean<Log>) {
    log.add(text);
}

#[tokio::test]
async fn handler_that_takes_the_session_settles_alone() {
    let fixture = fixture_with(&["a", "b", "c"]).await;
    let _container = start(&fixture, takes_session::DEF, AckMode::Transacted).await;
    fixture.reports.wait_for(3).await;
    assert_eq!(LINK.with_borrow(|link| link.commits), 3);
}

#[tokio::test]
async fn redelivered_message_settles_alone() {
    for mode in MODES {
        let fixture = fixture_with(&["a", "b", "c"]).await;
        // Closing a session flags the messages that it has received and not acknowledged.
        let connection = fixture.factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let session = connection
            .create_session(corriere::core::AcknowledgeMode::Individual)
            .await
            .unwrap();
        let consumer = session.create_consumer(&queue("in")).await.unwrap();
        consumer.receive().await.unwrap();
        session.close().await.unwrap();
        fixture.clock.advance(secs(2));
        run_other_tasks().await;

        withhold_responses(true);
        let _container = start(&fixture, forward::DEF, mode).await;
        fixture.log.wait_for(1).await;
        run_other_tasks().await;
        assert_eq!(fixture.log.all(), ["a*"], "{mode:?}");
        withhold_responses(false);
        fixture.wait_until_empty("in").await;
    }
}

#[jms_listener(queue = "in", send_to = "out")]
async fn inflates(text: String, log: Bean<Log>) -> String {
    log.add(&text);
    text.repeat(200_000)
}

#[tokio::test]
async fn worker_waits_when_its_retained_outputs_reach_the_size_limit() {
    for mode in MODES {
        let fixture = fixture_with(&["x"; 20]).await;
        withhold_responses(true);
        let _container = start(&fixture, inflates::DEF, mode).await;
        fixture.log.wait_for(11).await;
        run_other_tasks().await;
        assert_eq!(
            fixture.log.all().len(),
            11,
            "{mode:?}: the eleventh reply exceeds 2 MiB"
        );
        withhold_responses(false);
        fixture.wait_until_empty("in").await;
    }
}

#[tokio::test]
async fn stopping_or_pausing_settles_the_finished_messages_first() {
    for (mode, is_stop) in MODES
        .into_iter()
        .flat_map(|mode| [(mode, true), (mode, false)])
    {
        let fixture = fixture_with(&["a", "b", "c"]).await;
        withhold_responses(true);
        let container = start(&fixture, forward::DEF, mode).await;
        fixture.log.wait_for(3).await;
        let suspend = async {
            if is_stop {
                assert!(container.stop().await.is_clean());
            } else {
                container.pause().unwrap();
                wait_until("the consumer is closed", || {
                    container.status().subscribed == 0
                })
                .await;
            }
        };
        let respond = async {
            run_other_tasks().await;
            withhold_responses(false);
        };
        with_timeout("the listener to suspend", async {
            tokio::join!(suspend, respond)
        })
        .await;
        assert_eq!(fixture.counts("in").acknowledged, 3, "{mode:?} {is_stop}");
        assert_eq!(outputs(&fixture).await, ["a", "b", "c"]);
    }
}

#[tokio::test]
async fn stopping_or_pausing_returns_the_prefetched_messages_while_an_output_is_blocked() {
    for (mode, is_stop) in MODES
        .into_iter()
        .flat_map(|mode| [(mode, true), (mode, false)])
    {
        let fixture = fixture_with(&["a"]).await;
        block_sends();
        let container = start(&fixture, forward::DEF, mode).await;
        wait_until("the first reply is blocked", has_blocked_send).await;
        for text in ["b", "c", "slow", "x", "y"] {
            fixture.send("in", text).await;
        }
        fixture.log.wait_for(4).await;
        let suspend = async {
            if is_stop {
                assert!(container.stop().await.is_clean());
            } else {
                container.pause().unwrap();
            }
        };
        let take_over = async {
            let other = fixture.session.create_consumer(&queue("in")).await.unwrap();
            for text in ["x", "y"] {
                let received = other.receive().await.unwrap().unwrap();
                assert_eq!(text_of(&received), text, "{mode:?} {is_stop}");
                assert!(!received.headers().redelivered(), "{mode:?} {is_stop}");
            }
            unblock_sends();
            fixture.log.gate.add_permits(1);
        };
        with_timeout("the other consumer to take over", async {
            tokio::join!(suspend, take_over)
        })
        .await;
        fixture.reports.wait_for(4).await;
        assert_eq!(
            fixture.reports.outcomes(),
            [DeliveryOutcome::Settled; 4],
            "{mode:?} {is_stop}"
        );
        fixture.wait_until_empty("in").await;
        assert_eq!(
            outputs(&fixture).await,
            ["b", "c", "slow"],
            "{mode:?} {is_stop}"
        );
    }
}

#[tokio::test]
async fn paused_worker_returns_all_its_messages_after_the_send_timeout_if_the_broker_cannot_separate_them()
 {
    for mode in MODES {
        let fixture = fixture_with(&["a", "b", "slow", "x"]).await;
        LINK.with_borrow_mut(|link| link.hides_capabilities = true);
        block_sends();
        let url = format!("slow://{}?jms.sendTimeout=10", fixture.broker.name());
        let container = start_with(&fixture, forward::DEF, mode, |settings| {
            settings.factory = ConnectionFactory::from_url(&url).unwrap();
        })
        .await;
        fixture.log.wait_for(3).await;
        container.pause().unwrap();
        let other = fixture.session.create_consumer(&queue("in")).await.unwrap();
        let mut texts = Vec::new();
        for _ in 0..3 {
            let received = with_timeout("the other consumer to take over", other.receive()).await;
            texts.push(text_of(&received.unwrap().unwrap()));
        }
        texts.sort();
        assert_eq!(texts, ["a", "b", "x"], "{mode:?}");
        assert!(outputs(&fixture).await.is_empty(), "{mode:?}");
        fixture.log.gate.add_permits(1);
    }
}

#[tokio::test]
async fn reply_inherits_no_group_on_a_provider_without_groups() {
    for (has_groups, inherited) in [(true, Some("customer-7")), (false, None)] {
        let fixture = fixture_with(&[]).await;
        LINK.with_borrow_mut(|link| link.hides_capabilities = !has_groups);
        let mut message = json("a");
        message
            .set_property(corriere_core::message::GROUP_ID, "customer-7")
            .unwrap();
        fixture.send_message("in", &message).await;
        let _container = start(&fixture, forward::DEF, AckMode::Auto).await;
        fixture.reports.wait_for(1).await;
        assert_eq!(fixture.drain("out").await[0].group_id(), inherited);
    }
}

#[jms_listener(queue = "in")]
async fn acknowledges(
    text: String,
    delivery: Delivery,
    log: Bean<Log>,
) -> Result<(), ListenerError> {
    if text == "durably" {
        delivery.acknowledge_durably().await?;
    } else {
        delivery.acknowledge().await?;
        assert!(
            delivery.acknowledge_durably().await.is_err(),
            "a one-way ack cannot be confirmed"
        );
    }
    log.add(text);
    Ok(())
}

#[tokio::test]
async fn only_a_durable_ack_waits_for_the_broker() {
    let fixture = fixture_with(&["a", "b", "durably"]).await;
    withhold_responses(true);
    let _container = start(&fixture, acknowledges::DEF, AckMode::Client).await;
    wait_until("the broker has all acks", || {
        fixture.counts("in").acknowledged == 3
    })
    .await;
    run_other_tasks().await;
    assert_eq!(fixture.log.all(), ["a", "b"]);
    withhold_responses(false);
    fixture.log.wait_for(3).await;
}

/// The broker's clock stands still, so a blocked send never times out.
#[tokio::test]
async fn group_that_does_not_fit_its_destination_does_not_hold_back_the_outputs_that_fit() {
    for (mode, is_remote) in MODES
        .into_iter()
        .flat_map(|mode| [(mode, false), (mode, true)])
    {
        let mut policy = DestinationPolicy::new(DestinationPattern::queue("out").unwrap());
        policy.limits.max_messages = Some(4);
        let fixture = Fixture::with_config(BrokerConfig {
            policies: vec![policy],
            ..BrokerConfig::default()
        })
        .await;
        let broker = Arc::new(fixture.broker.clone());
        let acceptor = Acceptor::bind("tcp://127.0.0.1:0", broker, AcceptorOptions::default())
            .await
            .unwrap();
        let texts: Vec<_> = (0..30).map(|number| number.to_string()).collect();
        for (number, text) in texts.iter().enumerate() {
            fixture
                .send(if number < 4 { "out" } else { "in" }, text)
                .await;
        }
        let container = fixture
            .start_with(forward::DEF, |settings| {
                if is_remote {
                    let factory = ConnectionFactory::from_url(&acceptor.url()).unwrap();
                    settings.factory = factory.with_clock(fixture.clock.clone());
                }
                (settings.acknowledge, settings.prefetch) = (mode, Some(100));
            })
            .await;
        // A handler's sends may use twice the limit.
        wait_until("the destination is full", || {
            fixture.counts("out").pending == 8
        })
        .await;
        let consumer = fixture
            .session
            .create_consumer(&queue("out"))
            .await
            .unwrap();
        for text in &texts {
            let received = with_timeout("an output", consumer.receive())
                .await
                .unwrap()
                .unwrap();
            assert_eq!(&text_of(&received), text, "{mode:?} {is_remote}");
        }
        fixture.wait_until_empty("in").await;
        assert_eq!(
            (container.status().failed, fixture.log.all().len()),
            (0, 26)
        );
    }
}

#[tokio::test]
async fn full_destination_does_not_repeat_the_handlers_of_finished_messages() {
    for mode in MODES {
        let texts = ["a", "b", "c", "d"];
        let fixture = fixture_with(&texts).await;
        block_sends();
        let _container = start(&fixture, forward::DEF, mode).await;
        fixture.log.wait_for(4).await;
        for remaining in (0..4).rev() {
            wait_until("a reply is blocked", has_blocked_send).await;
            let blocked = LINK.with_borrow_mut(|link| link.blocked.take()).unwrap();
            if remaining > 0 {
                block_sends();
            }
            for confirmer in blocked {
                confirmer.confirm(Err(ProviderError::QuotaExceeded {
                    reason: "full".to_owned(),
                }));
            }
        }
        fixture.wait_until_empty("in").await;
        assert_eq!(outputs(&fixture).await, texts, "{mode:?}");
        assert_eq!(fixture.log.all(), texts, "{mode:?}");
    }
}

#[tokio::test]
async fn worker_stops_running_ahead_of_a_blocked_output() {
    for mode in MODES {
        let fixture = fixture_with(&["a"]).await;
        block_sends();
        let _container = start(&fixture, forward::DEF, mode).await;
        wait_until("the first reply is blocked", has_blocked_send).await;
        fixture.clock.advance(secs(1));
        for _ in 0..80 {
            fixture.send("in", "later").await;
        }
        fixture.log.wait_for(33).await;
        run_other_tasks().await;
        assert_eq!(fixture.log.all().len(), 33, "{mode:?}");
        unblock_sends();
        fixture.wait_until_empty("in").await;
    }
}

/// Moves the runtime's clock forward, and lets the tasks react to the timers that expire.
async fn skip_time(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
    // Timers fire in order, so this one follows all the expired ones.
    tokio::time::sleep(Duration::from_millis(1)).await;
    run_other_tasks().await;
}

#[jms_listener(queue = "in", send_to = "out")]
async fn sends_then_hangs(text: String, delivery: Delivery, log: Bean<Log>) -> String {
    log.add(&text);
    if text == "direct" {
        delivery
            .session()
            .send(&queue("out"), &json(&text), &SendOptions::default())
            .await
            .unwrap();
        log.add("confirmed");
        log.pass_gate().await;
    }
    text
}

#[tokio::test]
async fn timeout_excludes_the_wait_for_earlier_replies() {
    let fixture = fixture_with(&["a", "direct"]).await;
    withhold_responses(true);
    let configure = |settings: &mut ContainerSettings| settings.options.timeout = Some(secs(3600));
    let _container = start_with(&fixture, sends_then_hangs::DEF, AckMode::Auto, configure).await;
    fixture.log.wait_for(2).await;
    run_other_tasks().await;
    skip_time(secs(7200)).await;
    withhold_responses(false);
    assert_eq!(fixture.log.wait_for(3).await, ["a", "direct", "confirmed"]);

    skip_time(secs(1800)).await;
    assert_eq!(fixture.reports.outcomes(), [DeliveryOutcome::Settled]);
    skip_time(secs(1801)).await;
    let reports = fixture.reports.wait_for(2).await;
    assert!(
        reports[1]
            .failure
            .as_ref()
            .unwrap()
            .contains("exceeded its `timeout`"),
        "{reports:?}"
    );
}

#[tokio::test]
async fn timeout_excludes_the_wait_for_a_blocked_send_of_the_handler() {
    let fixture = fixture_with(&["direct"]).await;
    block_sends();
    let configure = |settings: &mut ContainerSettings| settings.options.timeout = Some(secs(3600));
    let _container = start_with(&fixture, sends_then_hangs::DEF, AckMode::Auto, configure).await;
    wait_until("the send is blocked", has_blocked_send).await;
    skip_time(secs(7200)).await;
    unblock_sends();
    assert_eq!(fixture.log.wait_for(2).await, ["direct", "confirmed"]);
    assert_eq!(fixture.reports.outcomes(), []);

    skip_time(secs(3601)).await;
    let reports = fixture.reports.wait_for(1).await;
    assert!(
        reports[0]
            .failure
            .as_ref()
            .unwrap()
            .contains("exceeded its `timeout`"),
        "{reports:?}"
    );
}

/// When a connection is lost, the broker counts an attempt for every message that was reported as
/// delivered.
#[tokio::test]
async fn messages_that_wait_for_their_outputs_are_not_reported_as_delivered() {
    // A report is otherwise due after half the prefetch or, in every mode, after 512 KiB.
    for (mode, size) in [
        (AckMode::Transacted, 1),
        (AckMode::Client, 1),
        (AckMode::Auto, 150_000),
    ] {
        let text = "x".repeat(size);
        let fixture = fixture_with(&[text.as_str(); 4]).await;
        block_sends();
        let configure = |settings: &mut ContainerSettings| {
            (settings.prefetch, settings.shutdown_timeout) = (Some(4), Duration::ZERO);
        };
        let container = start_with(&fixture, forward::DEF, mode, configure).await;
        fixture.log.wait_for(4).await;
        assert_eq!(
            LINK.with_borrow(|link| link.marked_delivered),
            0,
            "{mode:?}"
        );
        // The next case uses the same link.
        with_timeout("the stop", container.stop()).await;
    }
}

#[tokio::test]
async fn shutdown_timeout_costs_no_attempt_while_an_output_is_blocked() {
    // With a prefetch of 1, the message settles alone.
    let cases: [(u32, &[&str]); 2] = [(100, &["a", "b", "c", "slow"]), (1, &["a"])];
    for (mode, (prefetch, texts)) in MODES
        .into_iter()
        .flat_map(|mode| cases.map(|case| (mode, case)))
    {
        let fixture = fixture_with(texts).await;
        block_sends();
        let configure = |settings: &mut ContainerSettings| {
            (settings.prefetch, settings.shutdown_timeout) = (Some(prefetch), Duration::ZERO);
            settings.options.redelivery.maximum_redeliveries = Some(Some(0));
        };
        let container = start_with(&fixture, forward::DEF, mode, configure).await;
        fixture.log.wait_for(texts.len()).await;
        run_other_tasks().await;
        assert!(!with_timeout("the stop", container.stop()).await.is_clean());
        let flagged: Vec<(String, u32)> = texts.iter().map(|&text| (text.to_owned(), 2)).collect();
        assert_eq!(
            fixture.drain_texts("in").await,
            flagged,
            "{mode:?} {prefetch}"
        );
    }
}
