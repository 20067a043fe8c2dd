//! Each rule accepts a correct history, and rejects one that differs only in its fault.

use super::{Rule, check};
use crate::service_suite::history::Outcome::{Failed, FailedInOutage, Postponed, Succeeded};
use crate::service_suite::history::{Event, Health, History, Outcome, Record};
use crate::service_suite::scenario::{Handler, Policy, Scenario};

/// Returns the history of jobs 1 and 2, which are in one group. Its records are a second apart.
fn history(parts: &[Vec<Record>]) -> History {
    let sends = [1, 2].map(|job| Record::Sending { job, group: Some(0) });
    let mut history = History::default();
    for (second, record) in (0..).zip(sends.into_iter().chain(parts.concat())) {
        history.push(second * 1_000, record);
    }
    history
}

fn broken_in(scenario: &Scenario, parts: &[Vec<Record>]) -> Vec<Rule> {
    check(scenario, &history(parts)).iter().map(|violation| violation.rule).collect()
}

fn broken(parts: &[Vec<Record>]) -> Vec<Rule> {
    broken_in(&Scenario::default(), parts)
}

fn call(jobs: &[u64], outcome: Outcome) -> Vec<Record> {
    vec![
        Record::Began { instance: 1, call: 0, jobs: jobs.to_vec() },
        Record::Ended { instance: 1, call: 0, outcome },
    ]
}

fn success(jobs: &[u64]) -> Vec<Record> {
    call(jobs, Succeeded)
}

fn event(event: Event, instance: u32) -> Vec<Record> {
    vec![Record::Event { event, instance: Some(instance) }]
}

#[test]
fn job_that_never_succeeds_is_lost() {
    assert_eq!(broken(&[success(&[1]), success(&[2])]), []);
    assert_eq!(broken(&[success(&[1]), call(&[2], Failed)]), [Rule::NoLoss]);
}

#[test]
fn outputs_must_arrive_in_order() {
    let scenario = Scenario { handler: Handler::Forward, ..Scenario::default() };
    let with_outputs = |jobs: &[u64]| {
        broken_in(&scenario, &[success(&[1, 2]), jobs.iter().copied().map(Record::Output).collect()])
    };
    assert_eq!(with_outputs(&[1, 2, 1]), []);
    assert_eq!(with_outputs(&[1]), [Rule::NoLoss]);
    assert_eq!(with_outputs(&[2, 1]), [Rule::Order]);
}

#[test]
fn dead_letter_needs_seven_failures_of_its_own() {
    let six_and =
        |last| [vec![call(&[1], Failed); 6].concat(), last, success(&[2]), vec![Record::DeadLetter(1)]];
    assert_eq!(broken(&six_and(call(&[1], Failed))), []);
    assert_eq!(broken(&six_and(call(&[1], Postponed))), [Rule::Attempts]);
    assert_eq!(broken(&six_and(call(&[1, 2], Failed))), [Rule::Attempts]);

    let outage = six_and(call(&[1], FailedInOutage));
    assert_eq!(broken(&outage), []);
    assert_eq!(
        broken_in(&Scenario { survives_outage: true, ..Scenario::default() }, &outage),
        [Rule::Attempts]
    );
}

#[test]
fn job_must_not_overtake_its_group() {
    assert_eq!(broken(&[call(&[1], Failed), success(&[1, 2])]), []);
    assert_eq!(broken(&[call(&[1], Failed), success(&[2]), success(&[1])]), [Rule::Order]);
    assert_eq!(broken(&[success(&[2, 1])]), [Rule::Order]);
}

#[test]
fn group_must_not_run_beside_itself() {
    let running = vec![Record::Began { instance: 2, call: 0, jobs: vec![1] }];
    assert_eq!(broken(&[running.clone(), event(Event::Kill, 2), success(&[1, 2])]), []);
    assert_eq!(broken(&[running, success(&[1]), success(&[2])]), [Rule::NoOverlap; 2]);
}

#[test]
fn effects_must_happen_once_and_in_order() {
    let with_effects =
        |jobs: &[u64]| broken(&[success(&[1, 2]), vec![Record::Output(2), Record::Effects(jobs.to_vec())]]);
    assert_eq!(with_effects(&[1, 2]), []);
    assert_eq!(with_effects(&[1, 2, 2]), [Rule::OneEffect]);
    assert_eq!(with_effects(&[1]), [Rule::OneEffect]);
    assert_eq!(with_effects(&[2, 1]), [Rule::Order]);
}

#[test]
fn job_may_run_again_only_if_it_was_sent_again() {
    assert_eq!(broken(&[vec![Record::Resending(2)], success(&[1, 2]), success(&[2])]), []);
    assert_eq!(broken(&[success(&[1, 2]), success(&[2])]), [Rule::NoRepeat]);
}

#[test]
fn retry_must_wait_for_its_delay() {
    let retry = [call(&[1], Failed), success(&[1, 2])];
    assert_eq!(broken(&retry), []);
    assert_eq!(
        broken_in(&Scenario { policy: Policy::Delay(2_000), ..Scenario::default() }, &retry),
        [Rule::Schedule]
    );
    assert_eq!(broken(&[call(&[1], Postponed), success(&[1, 2])]), [Rule::Schedule]);
}

#[test]
fn idle_listener_must_not_be_up() {
    let stall = |is_listener_up| {
        let health = Record::Health { instance: 1, health: Health { is_ready: true, is_listener_up } };
        broken(&[success(&[1, 2]), vec![health, Record::Stalled { awaited: String::new(), idle: vec![1] }]])
    };
    assert_eq!(stall(false), [Rule::Progress]);
    assert_eq!(stall(true), [Rule::Progress, Rule::Health]);
}

#[test]
fn only_an_earlier_event_of_an_involved_instance_can_excuse_a_violation() {
    let parts = [
        success(&[1, 2]),
        event(Event::Kill, 2),
        event(Event::Pause, 1),
        success(&[2]),
        event(Event::Reset, 1),
    ];
    assert_eq!(check(&Scenario::default(), &history(&parts))[0].events, [Event::Pause]);
}

#[test]
fn calls_must_keep_to_the_shared_limits() {
    let mut history = History::default();
    for job in [1, 2] {
        history.push(0, Record::Sending { job, group: None });
        history.push(0, Record::Began { instance: 1, call: job, jobs: vec![job] });
    }
    let exceeds = |concurrency, rate| {
        let scenario = Scenario {
            shared_concurrency: Some(concurrency),
            shared_rate: Some(rate),
            ..Scenario::default()
        };
        check(&scenario, &history).iter().any(|violation| violation.rule == Rule::SharedLimit)
    };
    assert_eq!([exceeds(2, 100), exceeds(1, 100), exceeds(2, 1)], [false, true, true]);
}
