//! Kills a service with `SIGKILL` while it retries the dead letters of one cause.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere_tests::application_helpers::DeadLettersOf;
use corriere_tests::application_helpers::application_builder;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::process::KillOnDrop;

use super::support::{
    Handler, OUTAGE, Setup, causes, group_of, outage, sorted, start, tally, wait_for_count,
};

const CONFIG: &str = "CORRIERE_TEST_RETRY_CONFIG";
const TOPIC: &str = "CORRIERE_TEST_RETRY_TOPIC";
/// The file in which the killed process notes what its listeners have handled.
const RECORD: &str = "CORRIERE_TEST_RETRY_RECORD";
const HANDLED_BEFORE_THE_KILL: usize = 20;
const LAST: u64 = 1_000;

fn subscribed(listener: ListenerDef, topic: &str) -> ListenerDef {
    let client_id = format!("{topic}-{}", listener.id);
    listener
        .topic(topic)
        .set("durable", "true")
        .set("client_id", client_id)
}

fn is_outage(number: u64) -> bool {
    number % 5 < 3
}

pub(super) async fn retry_of_one_cause_survives_a_kill(setup: Setup) {
    let (topic, to) = (setup.name.as_str(), format!("topic://{}", setup.name));
    let billing = Handler::failing(|number| {
        if is_outage(number) {
            outage(number)
        } else {
            Some("unknown currency".into())
        }
    });
    let audit = Handler::failing(|_| None);
    let listeners = || {
        [
            subscribed(billing.listener("billing"), topic),
            subscribed(audit.listener("audit"), topic),
        ]
    };
    let app = setup.start(listeners()).await;
    setup.send(&app, &to, 0..100).await;
    let summary = wait_for_count(&app.service(), "billing", 100).await;
    assert_eq!(causes(&summary), [(OUTAGE, 60), ("unknown currency", 40)]);
    wait_until("the second subscriber has all", || {
        audit.handled().len() == 100
    })
    .await;
    or_timeout(app.stop()).await;

    let record = setup.directory.path().join("record");
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([
        "--exact",
        "dead_letter_api::crash::child_main",
        "--ignored",
        "--nocapture",
    ]);
    let service = command
        .env(CONFIG, setup.config())
        .env(TOPIC, topic)
        .env(RECORD, &record)
        .spawn()
        .unwrap();
    let service = KillOnDrop(service);
    let lines = || {
        fs::read_to_string(&record)
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    wait_until("the retry is under way", || {
        lines().last().is_some_and(|line| line == "stuck")
    })
    .await;
    drop(service);

    let mut handled = Vec::new();
    for line in &lines()[..HANDLED_BEFORE_THE_KILL] {
        let ["billing", number, group, destination] = Vec::from_iter(line.split(' '))[..] else {
            panic!("unexpected record `{line}`");
        };
        let number = number.parse().unwrap();
        assert_eq!(
            group,
            if setup.has_groups {
                group_of(number)
            } else {
                "-".to_owned()
            }
        );
        assert_eq!(destination, to);
        handled.push(number);
    }
    assert_eq!(lines().len(), HANDLED_BEFORE_THE_KILL + 1, "{:?}", lines());

    billing.repair();
    let app = setup.start(listeners()).await;
    let letters = app.service();
    let [count, 0] = tally(
        or_timeout(letters.dead("billing").cause(OUTAGE).retry().into_future())
            .await
            .unwrap(),
    ) else {
        panic!("a letter has failed again");
    };
    assert!((40..=57).contains(&count), "{count} were left");
    handled.extend(billing.handled());
    assert_eq!(
        BTreeSet::from_iter(handled),
        (0..100).filter(|number| is_outage(*number)).collect()
    );
    assert_eq!(
        causes(&letters.dead("billing").causes().await.unwrap()),
        [("unknown currency", 40)]
    );
    assert_eq!(letters.dead("audit").causes().await.unwrap().messages, 0);

    // A copy that the retry had sent would arrive before this message.
    setup.send(&app, &to, [LAST]).await;
    wait_until("the second subscriber has the last message", || {
        audit.handled().contains(&LAST)
    })
    .await;
    assert_eq!(
        sorted(audit.handled()),
        Vec::from_iter((0..100).chain([LAST]))
    );
    or_timeout(app.stop()).await;
}

fn note(record: &Path, line: &str) {
    let mut file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(record)
        .unwrap();
    file.write_all(format!("{line}\n").as_bytes()).unwrap();
}

/// Not a test, but the process that the one above starts and kills.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let [Ok(config), Ok(topic), Ok(record)] = [CONFIG, TOPIC, RECORD].map(std::env::var) else {
        return;
    };
    let listener = |id: &'static str| {
        let (record, calls) = (
            Arc::<Path>::from(Path::new(&record)),
            Arc::new(AtomicUsize::new(0)),
        );
        let handler = async move |number: u64, delivery: Delivery| {
            if calls.fetch_add(1, Ordering::Relaxed) == HANDLED_BEFORE_THE_KILL {
                note(&record, "stuck");
                std::future::pending::<()>().await;
            }
            let (group, destination) = (
                delivery.group_id().unwrap_or("-"),
                delivery.headers().destination.as_ref(),
            );
            note(
                &record,
                &format!("{id} {number} {group} {}", destination.unwrap()),
            );
        };
        subscribed(ListenerDef::new(id, handler), &topic)
    };
    let app =
        start(application_builder(&config).listeners([listener("billing"), listener("audit")]))
            .await;
    let result = app.service().dead("billing").cause(OUTAGE).retry().await;
    note(Path::new(&record), &format!("{result:?}\nstuck"));
}
