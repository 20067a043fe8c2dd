//! The holds and the readiness that an instance reports.

use corriere::listener_container::HoldReason::{
    self, BackPressure, BlockingRetry, CircuitBreaker, Disconnected, Paused, RateLimitReached,
    RateLimited, RetryWindowFull, SharedConcurrency, Stalled,
};

use super::{HOUR, Rule, SECOND, Script};
use crate::service_suite::history::Status::{self, Degraded, Down, Up};
use crate::service_suite::history::{Event, Health, Outcome, Record};
use crate::service_suite::scenario::Broker::{ActiveMq, Corriere, Kafka, Nats, Postgres, RabbitMq};
use crate::service_suite::scenario::{Policy, Scenario};

/// Starts a history in which two instances have shown that they can receive.
fn started() -> Script {
    let mut script = Script::plain();
    script
        .send([101, 102])
        .on(2)
        .succeed([101])
        .on(1)
        .succeed([102]);
    script
}

/// Gives the listener a cause for `cause` for 40 seconds, in which it reports `status` and `hold`.
fn held(cause: HoldReason, status: Status, hold: Option<HoldReason>) -> Script {
    let mut script = started();
    script.scenario.policy = Policy::Delay(40 * SECOND);
    script.scenario.stall_threshold = Some(2 * SECOND);
    script.send([1]);
    match cause {
        Paused => script
            .succeed([1])
            .event(Event::Pause)
            .report(40, status, hold)
            .resume(),
        Disconnected => script
            .event(Event::Reset)
            .report(40, status, hold)
            .succeed([1])
            .wait(HOUR),
        RateLimited => script
            .call(&[1], Outcome::RateLimited(40 * SECOND))
            .report(40, status, hold)
            .succeed([1]),
        RateLimitReached => {
            script.scenario.shared_rate = Some(5);
            script
                .wait(SECOND)
                .succeed([1])
                .each(2..=41, |script, job| {
                    script.send([job]).report(1, status, hold).succeed([job])
                })
        }
        SharedConcurrency => {
            script.scenario.shared_concurrency = Some(1);
            script
                .send([2])
                .on(2)
                .begin(&[1])
                .on(1)
                .report(40, status, hold);
            script.on(2).end(1, Outcome::Succeeded).on(1).succeed([2])
        }
        Stalled => {
            script.scenario.settings.clear();
            script
                .begin(&[1])
                .report(40, status, hold)
                .end(1, Outcome::Succeeded)
        }
        _ => {
            script.scenario.settings = vec!["circuit_breaker = {}".to_owned()];
            script.fail(1, &[0]).report(40, status, hold).succeed([1])
        }
    };
    script
}

/// The table of holds in the guide.
const HOLDS: [(HoldReason, Status); 9] = [
    (Paused, Up),
    (RateLimitReached, Up),
    (SharedConcurrency, Up),
    (RateLimited, Up),
    (CircuitBreaker, Degraded),
    (BlockingRetry, Degraded),
    (RetryWindowFull, Degraded),
    (Stalled, Degraded),
    (Disconnected, Down),
];

#[test]
fn listener_that_is_held_back_names_its_hold() {
    for (hold, status) in [
        (Paused, Up),
        (SharedConcurrency, Up),
        (RateLimited, Up),
        (Stalled, Degraded),
    ] {
        held(hold, status, Some(hold)).passes();
        held(hold, status, None).breaks(Rule::HoldIsNamed);
    }
}

#[test]
fn last_free_worker_takes_a_due_job() {
    let beside_long_jobs = |count, groups| {
        let mut script = Script::plain();
        script.scenario.groups = groups;
        script
            .send(1..=count + 1)
            .each(1..=count, |script, job| script.begin(&[job]))
            .report(40, Up, None);
        script
            .each(1..=count, |script, job| script.end(job, Outcome::Succeeded))
            .succeed([count + 1]);
        script
    };
    beside_long_jobs(4, 0).passes();
    beside_long_jobs(3, 0).passes_on(&[ActiveMq]);
    beside_long_jobs(3, 0).breaks_on(
        &[Corriere, Postgres, RabbitMq, Nats, Kafka],
        Rule::HoldIsNamed,
    );
    beside_long_jobs(3, 7).passes_on(&[Corriere, ActiveMq]);
    beside_long_jobs(3, 7).breaks_on(&[Postgres, Kafka], Rule::HoldIsNamed);
}

#[test]
fn held_instance_keeps_only_what_its_broker_cannot_give_to_another() {
    let waiting = |count| {
        let mut script = started();
        script
            .send([1])
            .call(&[1], Outcome::RateLimited(60 * SECOND))
            .report(1, Up, Some(RateLimited));
        script
            .send(2..=count)
            .on(2)
            .report(59, Up, None)
            .on(1)
            .succeed(1..=count);
        script
    };
    waiting(1).passes();
    waiting(10).passes_on(&[ActiveMq, RabbitMq, Nats, Kafka]);
    for rule in [Rule::HoldIsNamed, Rule::Progress] {
        waiting(10).breaks_on(&[Corriere, Postgres], rule);
        waiting(60).breaks_on(&[Kafka], rule);
    }
}

#[test]
fn hold_ends_with_its_cause() {
    for (hold, status) in HOLDS {
        held(hold, status, Some(hold))
            .report(3, status, Some(hold))
            .report(40, Up, None)
            .passes();
        held(hold, status, Some(hold))
            .report(40, status, Some(hold))
            .breaks(Rule::HoldEnds);
        started()
            .report(40, status, Some(hold))
            .breaks(Rule::HoldEnds);
    }
    started()
        .report(40, Up, Some(BackPressure))
        .breaks(Rule::HoldEnds);
}

#[test]
fn hold_makes_health_no_worse_than_the_guide_says() {
    for (hold, right) in HOLDS {
        held(hold, right, Some(hold)).passes();
        for wrong in [Degraded, Down].into_iter().filter(|it| *it > right) {
            held(hold, wrong, Some(hold)).breaks(Rule::NoFalseAlarm);
        }
    }
}

#[test]
fn hold_leaves_health_no_better_than_the_guide_says() {
    for (hold, right) in HOLDS {
        held(hold, right, Some(hold)).passes();
        for wrong in [Up, Degraded].into_iter().filter(|it| *it < right) {
            held(hold, wrong, Some(hold)).breaks(Rule::Health);
        }
    }
}

#[test]
fn new_instance_is_ready_once_it_waits_for_a_permit() {
    let joins = |status, hold| {
        let mut script = Script::new(Scenario {
            shared_concurrency: Some(1),
            ..Scenario::default()
        });
        script
            .send([1])
            .begin(&[1])
            .on(2)
            .report(15, status, hold)
            .on(1)
            .end(1, Outcome::Succeeded);
        script
    };
    joins(Down, Some(Disconnected)).passes();
    joins(Up, Some(SharedConcurrency)).passes();
    joins(Down, Some(SharedConcurrency)).breaks(Rule::NoFalseAlarm);
}

#[test]
fn instance_that_stands_by_is_ready() {
    started().report(40, Up, None).passes();
    started()
        .report(40, Degraded, None)
        .breaks(Rule::NoFalseAlarm);
    started()
        .on(3)
        .report(90, Down, None)
        .breaks(Rule::NoFalseAlarm);

    let health = Health {
        readiness: Down,
        listener: Up,
        hold: None,
    };
    let report = Record::Health {
        instance: 1,
        health,
    };
    started()
        .each(0..40, |script, _| {
            script.record(report.clone()).wait(SECOND)
        })
        .breaks(Rule::NoFalseAlarm);
}

#[test]
fn long_call_or_retry_degrades_health_only_after_the_stall_threshold() {
    let long_call = |threshold, status| {
        let mut script = started();
        script.scenario.stall_threshold = Some(threshold);
        script
            .send([1])
            .begin(&[1])
            .report(40, status, None)
            .end(1, Outcome::Succeeded);
        script
    };
    long_call(SECOND, Degraded).passes();
    long_call(HOUR, Up).passes();
    long_call(SECOND, Up).breaks(Rule::Health);
    long_call(HOUR, Degraded).breaks(Rule::NoFalseAlarm);

    let mut retry = held(BlockingRetry, Degraded, Some(BlockingRetry));
    retry.scenario.stall_threshold = Some(HOUR);
    retry.breaks(Rule::NoFalseAlarm);
}

#[test]
fn third_rate_limit_in_a_row_degrades_health() {
    let limited = |statuses: [Status; 3]| {
        let mut script = started();
        script.send([1]).each(statuses, |script, status| {
            script.call(&[1], Outcome::RateLimited(40 * SECOND)).report(
                40,
                status,
                Some(RateLimited),
            )
        });
        script.succeed([1]);
        script
    };
    limited([Up, Up, Degraded]).passes();
    limited([Up, Up, Up]).breaks(Rule::Health);
    limited([Up, Degraded, Degraded]).breaks(Rule::NoFalseAlarm);
}

#[test]
fn slow_machine_breaks_no_rule_about_reports() {
    started()
        .report(20, Down, Some(Disconnected))
        .report(1, Up, None)
        .report(20, Degraded, None)
        .passes();
    started()
        .each(0..5, |script, _| {
            script.report(1, Down, Some(Paused)).wait(HOUR)
        })
        .passes();
}
