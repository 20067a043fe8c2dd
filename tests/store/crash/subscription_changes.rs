//! Compares a durable subscription with a model, on random histories in which listeners change it,
//! plain consumers replace it and the broker crashes.

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::provider::{Command, Credit};
use corriere_core::{
    Destination, Message, RedeliveryOverrides, Selector, SendOptions, SubscriptionId,
};
use corriere_tests::short_or_full;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::durability::subscriber::Client;
use crate::durability::support::{RunningBroker, Shutdown, TestEnv, queue, send_text};

/// The topics that are published to.
const TOPICS: [&str; 3] = ["a.x", "a.y", "b"];
/// The topics that are subscribed to, each with the `TOPICS` that it includes.
const PATTERNS: [(&str, &[usize]); 5] = [
    ("a.x", &[0]),
    ("a.y", &[1]),
    ("b", &[2]),
    ("a.*", &[0, 1]),
    ("a.y,b", &[1, 2]),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Settings {
    pattern: usize,
    wants_only_red: bool,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Opens and closes a consumer that receives nothing.
    Subscribe {
        settings: Settings,
        is_listener: bool,
    },
    Publish {
        topic: usize,
        is_red: bool,
    },
    Drain,
    Unsubscribe,
    Restart(Shutdown),
}

fn step() -> impl Strategy<Value = Step> {
    let subscribe = (0..PATTERNS.len(), any::<bool>(), prop::bool::weighted(0.85));
    prop_oneof![
        5 => subscribe.prop_map(|(pattern, wants_only_red, is_listener)| Step::Subscribe {
            settings: Settings { pattern, wants_only_red },
            is_listener,
        }),
        14 => (0..TOPICS.len(), any::<bool>()).prop_map(|(topic, is_red)| Step::Publish { topic, is_red }),
        2 => Just(Step::Drain),
        1 => Just(Step::Unsubscribe),
        2 => any::<u64>().prop_map(|seed| Step::Restart(Shutdown::PowerCut(seed))),
        1 => Just(Step::Restart(Shutdown::Kill)),
        1 => Just(Step::Restart(Shutdown::Stop)),
    ]
}

#[derive(Default)]
struct Model {
    settings: Option<Settings>,
    /// The topic and the text of each waiting message.
    backlog: Vec<(usize, String)>,
    dead_letters: Vec<String>,
}

async fn open(
    broker: &RunningBroker,
    settings: Settings,
    is_listener: bool,
) -> (Client, SubscriptionId) {
    let client = Client::connect(broker, Some("c")).await;
    let opened = client.try_open("d", |subscribe| {
        let mut overrides = RedeliveryOverrides::default();
        overrides.listener = is_listener.then(|| "on_event".into());
        subscribe.redelivery = Some(overrides);
        subscribe.destination = Destination::topic(PATTERNS[settings.pattern].0).unwrap();
        subscribe.selector = settings
            .wants_only_red
            .then(|| Selector::parse("red").unwrap());
        subscribe.credit = Credit::Explicit;
    });
    let subscription = opened.await.unwrap();
    (client, subscription)
}

async fn publish(broker: &RunningBroker, topic: usize, is_red: bool, text: &str) {
    let mut message = Message::from_text(text);
    message.set_property("red", is_red).unwrap();
    let (session, options) = (broker.session(Auto).await, SendOptions::default());
    let topic = Destination::topic(TOPICS[topic]).unwrap();
    session.send(&topic, &message, &options).await.unwrap();
}

/// Returns the texts of all messages that the subscription delivers.
async fn drain(broker: &RunningBroker, settings: Settings) -> Vec<String> {
    let (client, subscription) = open(broker, settings, true).await;
    publish(broker, PATTERNS[settings.pattern].1[0], true, "last").await;
    let grant = Command::GrantCredit {
        subscription,
        credit: 1_000,
    };
    client.submit_ok(grant).await;

    let mut texts = Vec::new();
    loop {
        let (number, text, _) = client.next().await;
        client.acknowledge(subscription, number).await;
        if text == "last" {
            break;
        }
        texts.push(text);
    }
    client.close().await;
    // A confirmed send makes the earlier acknowledgements durable.
    send_text(&broker.session(Auto).await, &queue("sync"), "sync").await;
    texts
}

/// Runs `history`, and returns the number of its dead letters.
async fn run(history: &[Step]) -> usize {
    let mut env = TestEnv::simulated();
    let mut broker = env.start();
    let mut model = Model::default();
    for (number, step) in history.iter().chain([&Step::Drain]).enumerate() {
        match (*step, model.settings) {
            (
                Step::Subscribe {
                    settings,
                    is_listener,
                },
                old,
            ) => {
                open(&broker, settings, is_listener).await.0.close().await;
                if !is_listener && old != Some(settings) {
                    model.backlog.clear();
                }
                model.settings = Some(settings);
            }
            (Step::Publish { topic, is_red }, Some(settings)) => {
                publish(&broker, topic, is_red, &number.to_string()).await;
                if PATTERNS[settings.pattern].1.contains(&topic)
                    && (is_red || !settings.wants_only_red)
                {
                    model.backlog.push((topic, number.to_string()));
                }
            }
            (Step::Drain, Some(settings)) => {
                let mut expected = Vec::new();
                for (topic, text) in model.backlog.drain(..) {
                    if PATTERNS[settings.pattern].1.contains(&topic) {
                        expected.push(text);
                    } else {
                        model.dead_letters.push(text);
                    }
                }
                let delivered = drain(&broker, settings).await;
                assert_eq!(delivered, expected, "step {number} of {history:?}");
            }
            (Step::Unsubscribe, Some(_)) => {
                let client = Client::connect(&broker, Some("c")).await;
                client.unsubscribe("d").await.unwrap();
                client.close().await;
                model.settings = None;
                model.backlog.clear();
            }
            (Step::Restart(shutdown), _) => broker = env.restart(broker, shutdown),
            (_, None) => {}
        }
    }

    let letters = broker.drain(&queue("DLQ.topic.>")).await;
    let mut letters = Vec::from_iter(letters.into_iter().map(|letter| letter.text));
    letters.sort();
    model.dead_letters.sort();
    assert_eq!(letters, model.dead_letters, "{history:?}");
    broker.stop();
    letters.len()
}

#[tokio::test]
async fn changed_subscription_delivers_or_dead_letters_each_message_once() {
    let mut runner = TestRunner::deterministic();
    let mut dead_letters = 0;
    for _ in 0..short_or_full(40, 1_000) {
        let history = prop::collection::vec(step(), 60).new_tree(&mut runner);
        dead_letters += run(&history.unwrap().current()).await;
    }
    assert!(dead_letters > 20, "only {dead_letters} dead letters");
}
