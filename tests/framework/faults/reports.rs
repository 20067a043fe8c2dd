//! What a test with `faults` reports, other than a bug that a fault has shown.

use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use corriere::prelude::*;

use super::{Effects, SEPARATE_TEMPLATE, assert_contains, bugs, crashes, report_of};

fn record() -> ListenerDef {
    ListenerDef::new("record", async |number: i64, effects: Bean<Effects>| {
        effects.add(number);
    })
    .queue("in")
}

/// Runs a test of this module's parent in a new process, with `CORRIERE_FAULT` set to `case`, and
/// returns its output.
fn output_of(test: &str, case: &str) -> String {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([
        "--exact",
        &format!("faults::{test}"),
        "--include-ignored",
        "--nocapture",
    ]);
    let output = command.env("CORRIERE_FAULT", case).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[corriere::test(faults)]
#[should_panic(expected = "\
`test_that_always_fails_blames_no_fault` fails without a fault
  record  received in #1, returned Ok, acknowledged
nothing was expected")]
async fn test_that_always_fails_blames_no_fault(app: TestApp) {
    let app = app
        .listeners([record()])
        .bean(Effects::default())
        .start()
        .await;
    app.send("in", &7).await;
    assert!(
        Effects::of(app.idle().await).is_empty(),
        "nothing was expected"
    );
}

#[corriere::test(faults)]
#[should_panic(expected = "passes at first, but fails without a fault in its 2nd run")]
async fn state_that_survives_a_run_blames_no_fault(app: TestApp) {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let count =
        ListenerDef::new("count", async || _ = CALLS.fetch_add(1, Ordering::Relaxed)).queue("in");
    let app = app.listeners([count]).start().await;
    app.send("in", &7).await;
    app.idle().await;
    assert_eq!(CALLS.load(Ordering::Relaxed), 1);
}

#[corriere::test(faults)]
#[should_panic(expected = "the test returned Err(\"2 calls\")")]
async fn returned_error_is_reported_like_a_panic(app: TestApp) -> Result<(), String> {
    let app = app
        .listeners([record()])
        .bean(Effects::default())
        .start()
        .await;
    app.send("in", &7).await;
    match Effects::of(app.idle().await).len() {
        1 => Ok(()),
        calls => Err(format!("{calls} calls")),
    }
}

#[jms_listener(queue = "in")]
async fn give_up_on_any_error(
    number: i64,
    template: Bean<JmsTemplate>,
) -> Result<(), ListenerError> {
    if number == 0 || template.convert_and_send_to("out", &number).await.is_err() {
        return Err(ListenerError::dead_letter("invalid"));
    }
    Ok(())
}

#[corriere::test(faults)]
#[should_panic(
    expected = "expected 1 dead-lettered, got 0 acknowledged, 1 failed, 2 dead-lettered"
)]
async fn dead_letter_that_the_fault_causes_is_counted(app: TestApp) {
    let app = app
        .config(SEPARATE_TEMPLATE)
        .listeners([give_up_on_any_error::DEF])
        .start()
        .await;
    app.send("in", &0).await;
    app.send("in", &7).await;
    app.settled(give_up_on_any_error::DEF)
        .await
        .dead_lettered()
        .times(1);
}

#[corriere::test(faults)]
#[should_panic(expected = "`test_that_gets_no_fault_fails` got no fault")]
async fn test_that_gets_no_fault_fails(app: TestApp) {
    let app = app.start().await;
    app.application()
        .template()
        .unwrap()
        .convert_and_send_to("out", &7)
        .await
        .unwrap();
}

#[test]
#[should_panic(
    expected = "unknown fault `crashes`; expected one of `repeat`, `disconnect`, `crash`, `retry`, `error`, `timeout`"
)]
fn unknown_kind_of_fault_is_refused() {
    _ = TestApp::new().without_fault("crashes");
}

#[test]
fn only_repeated_work_is_told_to_use_a_key() {
    for (test, advice, has_key) in [
        (
            crashes::card_is_charged_twice_by_a_mock_that_answers_at_once as fn(),
            "the call `charge` is repeated",
            true,
        ),
        (
            crashes::charge_that_is_recorded_first_is_lost,
            "the call `charge` is missing",
            false,
        ),
        (
            crashes::crash_falls_between_two_quick_queries,
            "Wrap each effect of a mock in `outside_call`",
            false,
        ),
        (
            bugs::transacted_send_after_a_write_is_lost,
            "the send to `shipments` is missing",
            false,
        ),
    ] {
        let report = report_of(test);
        assert_contains(&report, advice);
        assert_eq!(report.contains(" key"), has_key, "{report}");
    }
}

#[corriere::test(faults)]
#[should_panic(expected = "To accept this kind of fault: app.without_fault(\"repeat\")")]
async fn repeated_request_is_not_called_a_crash(app: TestApp) {
    request_has_one_effect(app, Effects::add_once).await;
}

#[corriere::test(faults)]
async fn service_can_accept_a_repeated_request(app: TestApp) {
    request_has_one_effect(app.without_fault("repeat"), Effects::add_once).await;
}

#[corriere::test(faults)]
#[should_panic(expected = "fails if the process crashes after `record` returns for the 1st time")]
async fn listener_still_crashes_if_repeated_requests_are_accepted(app: TestApp) {
    request_has_one_effect(
        app.without_fault("repeat").without_fault("disconnect"),
        Effects::add,
    )
    .await;
}

async fn request_has_one_effect(app: TestApp, add: fn(&Effects, i64)) {
    let record = move |number: i64, effects: Bean<Effects>| async move { add(&effects, number) };
    let listener = ListenerDef::new("record", record).queue("in");
    let app = app
        .listeners([listener])
        .bean(Effects::default())
        .start()
        .await;
    let template = app.application().template().unwrap();
    let mut order = 0;

    app.call(async || {
        order += 1;
        let result = template.convert_and_send_to("in", &order).await;
        // The listener's faults happen while the call is still running.
        app.idle().await;
        result
    })
    .await;

    assert_eq!(Effects::of(app.idle().await).len(), 1);
}

#[test]
fn variable_selects_one_case() {
    let run = |case| output_of("bugs::email_is_sent_twice", case);
    let failure = run("on_email:disconnect-before-ack-1");
    assert_contains(
        &failure,
        "CORRIERE_FAULT=on_email:disconnect-before-ack-1 cargo test email_is_sent_twice",
    );
    assert_contains(&run("on_email:disconnect-after-ack-1"), "did not panic");
    assert_contains(
        &run("on_email:disconnect-before-ack-2"),
        "had no fault, because it never reached `on_email:disconnect-before-ack-2`",
    );
    assert_contains(
        &run("on_email"),
        "CORRIERE_FAULT is `on_email`; expected `all`, or a case",
    );

    let late = "on_update:retry-before-attempt-1-until-2";
    let failure = output_of("late_retries::retried_update_revives_a_subscription", late);
    assert_contains(&failure, &format!("CORRIERE_FAULT={late} cargo test"));
}

#[test]
fn each_step_gets_its_faults() {
    for (test, summary) in [
        (
            "bugs::email_with_a_key_is_sent_once",
            "passed with 10 faults at 2 steps",
        ),
        (
            "bugs::forward_with_a_key_is_credited_once_on_kafka",
            "passed with 7 faults at 2 steps",
        ),
        (
            "no_false_alarms::chain_of_inboxes_on_kafka",
            "passed with 17 faults at 5 steps",
        ),
        (
            "no_false_alarms::subscription_that_is_not_durable",
            "left out the steps of `ticker`",
        ),
        (
            "no_false_alarms::retry_waits_for_its_delay",
            "left out `retry` for",
        ),
    ] {
        assert_contains(&output_of(test, ""), summary);
    }
}

#[corriere::test(faults)]
#[ignore = "runs more than 100 times"]
async fn service_with_sixty_steps_passes_with_faults(app: TestApp) {
    let app = app
        .listeners([record()])
        .bean(Effects::default())
        .start()
        .await;
    for number in 0..60 {
        app.send("in", &number).await;
    }
    app.settled(record()).await.acked().times(60);
}

#[test]
#[ignore = "runs a test more than 500 times"]
fn runs_with_a_fault_are_bounded_unless_all_are_asked_for() {
    let run = |case| output_of("reports::service_with_sixty_steps_passes_with_faults", case);
    let bounded = run("");
    assert_contains(&bounded, "passed with 260 faults at 50 steps");
    assert_contains(&bounded, "left out 40 of 300 faults");
    assert_contains(&run("all"), "passed with 300 faults at 60 steps");
}

#[corriere::test(faults)]
#[ignore = "waits for the timeout of a run"]
#[should_panic(expected = "the test was still waiting after")]
async fn test_that_a_fault_makes_hang_is_reported(app: TestApp) {
    let app = app
        .listeners([record()])
        .bean(Effects::default())
        .start()
        .await;
    app.send("in", &7).await;
    if Effects::of(app.idle().await) != [7] {
        std::future::pending::<()>().await;
    }
}
