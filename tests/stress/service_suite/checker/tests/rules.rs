//! The rules in a history without events.

use super::{Rule, SECOND, Script};
use crate::service_suite::history::Outcome::{Failed, FailedInOutage, Postponed, Succeeded};
use crate::service_suite::history::{Event, Health, Record, Status};
use crate::service_suite::scenario::{Handler, Policy, Scenario};

#[test]
fn job_that_never_succeeds_is_lost() {
    Script::plain().send([1, 2]).succeed([1, 2]).passes();
    Script::plain()
        .send([1, 2])
        .succeed([1])
        .call(&[2], Failed)
        .breaks(Rule::NoLoss);
}

#[test]
fn output_arrives_once_and_in_order() {
    let forwarder = || Script::of(Handler::Forward, Policy::Default);
    forwarder()
        .send_group([1, 2])
        .succeed([1, 2])
        .output([1, 2])
        .passes();
    forwarder()
        .send_group([1, 2])
        .succeed([1, 2])
        .output([1])
        .breaks(Rule::NoLoss);
    forwarder()
        .send_group([1, 2])
        .succeed([1, 2])
        .output([2, 1])
        .breaks(Rule::Order);
    forwarder()
        .send_group([1, 2])
        .succeed([1, 2])
        .output([1, 2, 1])
        .breaks(Rule::OneOutput);
    forwarder()
        .send([1])
        .call(&[1], Failed)
        .output([1])
        .breaks(Rule::OneOutput);
}

#[test]
fn dead_letter_needs_seven_failures_of_its_own() {
    let after_six_and = |jobs: &[u64], outcome| {
        let mut script = Script::plain();
        script
            .send([1, 2])
            .fail(1, &[SECOND; 6])
            .call(jobs, outcome)
            .succeed([2])
            .dead_letter([1]);
        script
    };
    after_six_and(&[1], Failed).passes();
    after_six_and(&[1], Postponed).breaks(Rule::Attempts);
    after_six_and(&[1, 2], Failed).breaks(Rule::Attempts);

    let mut outage = after_six_and(&[1], FailedInOutage);
    outage.passes();
    outage.scenario.survives_outage = true;
    outage.breaks(Rule::Attempts);
}

#[test]
fn job_gets_no_more_attempts_than_its_policy_allows() {
    Script::plain()
        .send([1])
        .fail(1, &[SECOND; 7])
        .dead_letter([1])
        .passes();
    Script::plain()
        .send([1])
        .fail(1, &[SECOND; 70])
        .dead_letter([1])
        .breaks(Rule::MaxAttempts);
    Script::plain()
        .send([1])
        .fail(1, &[SECOND; 7])
        .succeed([1])
        .breaks(Rule::MaxAttempts);
}

#[test]
fn job_must_not_overtake_its_group() {
    Script::plain()
        .send_group([1, 2])
        .fail(1, &[SECOND])
        .call(&[1, 2], Succeeded)
        .passes();
    Script::plain()
        .send_group([1, 2])
        .fail(1, &[SECOND])
        .succeed([2, 1])
        .breaks(Rule::Order);
    Script::plain()
        .send_group([1, 2])
        .call(&[2, 1], Succeeded)
        .breaks(Rule::Order);
}

#[test]
fn group_must_not_run_beside_itself() {
    Script::plain()
        .send_group([1, 2])
        .begin(&[1])
        .event(Event::Kill)
        .on(2)
        .succeed([1, 2])
        .passes();
    Script::plain()
        .send_group([1, 2])
        .begin(&[1])
        .on(2)
        .succeed([1, 2])
        .breaks(Rule::NoOverlap);
}

#[test]
fn effects_must_happen_once_and_in_order() {
    let with_effects = |jobs: &[u64]| {
        let mut script = Script::of(Handler::Inbox, Policy::Default);
        script
            .send_group([1, 2])
            .succeed([1, 2])
            .output([1, 2])
            .record(Record::Effects(jobs.to_vec()));
        script
    };
    with_effects(&[1, 2]).passes();
    with_effects(&[1, 2, 2]).breaks(Rule::OneEffect);
    with_effects(&[1]).breaks(Rule::OneEffect);
    with_effects(&[2, 1]).breaks(Rule::Order);
}

#[test]
fn job_may_run_again_only_as_often_as_it_was_sent_again() {
    Script::plain()
        .send([1])
        .record(Record::Resending(1))
        .succeed([1, 1])
        .passes();
    Script::plain()
        .send([1])
        .record(Record::Resending(1))
        .succeed([1, 1, 1])
        .breaks(Rule::NoRepeat);
    Script::plain()
        .send([1])
        .succeed([1, 1])
        .breaks(Rule::NoRepeat);
}

#[test]
fn idle_listener_must_not_be_up() {
    let stall = |listener| {
        let mut script = Script::plain();
        script.record(Record::Health {
            instance: 1,
            health: Health {
                readiness: listener,
                listener,
                hold: None,
            },
        });
        script.record(Record::Stalled {
            awaited: String::new(),
            idle: vec![1],
        });
        Vec::from_iter(script.broken_on(super::BROKERS[0]))
    };
    assert_eq!(stall(Status::Degraded), [Rule::Progress]);
    assert_eq!(stall(Status::Up), [Rule::Progress, Rule::Health]);
}

#[test]
fn calls_must_keep_to_the_shared_limits() {
    let two_at_once = |concurrency, rate| {
        let mut script = Script::new(Scenario {
            shared_concurrency: Some(concurrency),
            shared_rate: Some(rate),
            ..Scenario::default()
        });
        script
            .send([1, 2])
            .begin(&[1])
            .on(2)
            .succeed([2])
            .on(1)
            .end(1, Succeeded);
        script
    };
    two_at_once(2, 100).passes();
    two_at_once(1, 100).breaks(Rule::SharedLimit);
    two_at_once(2, 1).breaks(Rule::SharedLimit);
}

#[test]
fn recurring_job_runs_alone_once_for_each_occurrence_and_keeps_running() {
    fn begin(script: &mut Script, occurrence: u64) -> &mut Script {
        script.record(Record::BeganRun {
            instance: script.instance,
            call: occurrence,
            occurrence,
        })
    }
    fn run(script: &mut Script, occurrence: u64) -> &mut Script {
        begin(script, occurrence)
            .end(occurrence, Succeeded)
            .wait(SECOND)
    }
    let service = || {
        Script::new(Scenario {
            has_recurring_job: true,
            ..Scenario::default()
        })
    };
    service().each([1, 2, 3], run).passes();
    service().each([1, 2, 2], run).breaks(Rule::NoRepeat);
    service()
        .each([1], run)
        .wait(100 * SECOND)
        .each([101], run)
        .breaks(Rule::Progress);
    service()
        .each([1], begin)
        .event(Event::Freeze)
        .on(2)
        .each([2], run)
        .passes();
    service()
        .each([1], begin)
        .event(Event::Silence)
        .on(2)
        .each([2], run)
        .breaks(Rule::OneRun);
}

#[test]
fn dead_letter_arrives_once_for_each_send() {
    let letters = |resends, count| {
        let mut script = Script::plain();
        script
            .send([1])
            .each(0..resends, |script, _| script.record(Record::Resending(1)));
        script.fail(1, &[SECOND; 7]).dead_letter(vec![1; count]);
        script
    };
    letters(0, 1).passes();
    letters(1, 2).passes();
    letters(0, 5).breaks(Rule::OneDeadLetter);
    letters(0, 2).breaks(Rule::OneDeadLetter);
    letters(1, 3).breaks(Rule::OneDeadLetter);
    letters(0, 1).dead_letter([2]).breaks(Rule::OneDeadLetter);
}

#[test]
fn job_either_succeeds_or_is_dead_lettered() {
    // The trials of a circuit breaker are free, so the number of attempts proves nothing here.
    let failed = || {
        let mut script = Script::plain();
        script
            .scenario
            .settings
            .push("circuit_breaker = {}".to_owned());
        script.send([1]).fail(1, &[SECOND; 7]);
        script
    };
    failed().succeed([1]).passes();
    failed().dead_letter([1]).passes();
    failed()
        .succeed([1])
        .dead_letter([1])
        .breaks(Rule::NoRepeat);
    failed()
        .dead_letter([1])
        .succeed([1])
        .breaks(Rule::NoRepeat);
}
