//! The delays of retries, the waits of healthy jobs, and the sizes of batches.

use corriere::listener_container::HoldReason;

use super::{Rule, SECOND, Script};
use crate::service_suite::history::Outcome::{FailedInOutage, Postponed, RateLimited, Succeeded};
use crate::service_suite::history::{Event, Status};
use crate::service_suite::scenario::{
    Batch, Broker, Handler, POSTPONEMENT_MILLIS, Policy, Scenario,
};

fn retried(policy: Policy, delays: &[u64]) -> Script {
    let mut script = Script::of(Handler::Plain, policy);
    script.send([1]).fail(1, delays).succeed([1]);
    script
}

#[test]
fn patient_policy_backs_off() {
    retried(Policy::Patient, &[450, 1_100, 1_800, 2_000]).passes();
    retried(Policy::Patient, &[500; 4]).breaks(Rule::Schedule);
    retried(Policy::Patient, &[500, 1_000, 2_000, 500]).breaks(Rule::Schedule);
}

#[test]
fn default_delays_triple_from_the_initial_one() {
    let seconds = |delays: [u64; 4]| delays.map(|delay| delay * SECOND);
    retried(Policy::Default, &seconds([1, 3, 9, 27])).passes();
    retried(Policy::Default, &seconds([1, 2, 4, 8])).breaks(Rule::Schedule);
    retried(Policy::InitialDelay(5 * SECOND), &seconds([5, 15, 45, 135])).passes();
    retried(Policy::InitialDelay(5 * SECOND), &seconds([5, 1, 1, 1])).breaks(Rule::Schedule);
}

#[test]
fn listener_that_waits_for_its_retries_does_not_back_off() {
    let one_worker = || Script::new(Scenario::default());
    one_worker()
        .send([1])
        .fail(1, &[SECOND; 6])
        .succeed([1])
        .passes();
    one_worker()
        .send([1])
        .fail(1, &[1_000, 3_000, 9_000, 27_000, 81_000])
        .succeed([1])
        .breaks(Rule::Progress);
}

#[test]
fn retry_may_be_late_but_not_absurdly() {
    retried(Policy::Delay(SECOND), &[20 * SECOND]).passes();
    retried(Policy::Delay(SECOND), &[60 * SECOND]).breaks(Rule::Progress);
}

#[test]
fn only_a_backlog_from_before_the_start_may_take_its_turns_in_any_order() {
    let first_runs_last = |has_started: bool| {
        let mut script = Script::plain();
        script.scenario.shared_rate = Some(1);
        if has_started {
            script.send([0]).succeed([0]).wait(SECOND);
        }
        script
            .each(1..=40, |script, job| script.send([job]).wait(1))
            .each((1..=40).rev(), |script, job| {
                script.succeed([job]).wait(SECOND)
            });
        script
    };
    first_runs_last(false).passes();
    first_runs_last(true).breaks(Rule::Progress);
}

#[test]
fn postponement_lasts_as_long_as_the_handler_has_said() {
    let postponed = |millis| {
        let mut script = Script::plain();
        script
            .send([1, 2])
            .call(&[1, 2], Postponed)
            .wait(millis)
            .succeed([1, 2]);
        script
    };
    postponed(POSTPONEMENT_MILLIS).passes();
    postponed(SECOND).breaks(Rule::Schedule);
    postponed(160 * SECOND).breaks(Rule::Progress);
}

#[test]
fn rate_limit_holds_back_only_its_own_instance() {
    let next_call = |millis, instance| {
        let mut script = Script::new(Scenario::default());
        script
            .send([1, 2])
            .call(&[1], RateLimited(POSTPONEMENT_MILLIS))
            .wait(millis)
            .on(instance)
            .succeed([2]);
        script.wait(POSTPONEMENT_MILLIS).succeed([1]);
        script
    };
    next_call(POSTPONEMENT_MILLIS, 1).passes();
    next_call(0, 2).passes();
    next_call(0, 1).breaks(Rule::Schedule);
}

#[test]
fn rate_limited_job_may_move_to_another_instance_early_only_if_it_keeps_its_place() {
    let retry_on = |mut script: Script, instance| {
        script
            .send([1])
            .call(&[1], RateLimited(10 * SECOND))
            .wait(SECOND)
            .on(instance)
            .succeed([1]);
        script
    };
    retry_on(Script::new(Scenario::default()), 2).passes();
    retry_on(Script::new(Scenario::default()), 1).breaks(Rule::Schedule);
    retry_on(Script::plain(), 2).breaks(Rule::Schedule);
}

#[test]
fn healthy_job_waits_for_the_retries_of_another_only_if_it_must_follow_it() {
    let delays = [15 * SECOND; 7];
    let policy = Policy::Delay(delays[0]);
    let concurrent = || Script::of(Handler::Plain, policy);
    concurrent()
        .send([1, 2])
        .succeed([2])
        .fail(1, &delays)
        .dead_letter([1])
        .passes();
    concurrent()
        .send([1, 2])
        .fail(1, &delays)
        .dead_letter([1])
        .succeed([2])
        .breaks(Rule::Progress);
    concurrent()
        .send_group([1, 2])
        .fail(1, &delays)
        .dead_letter([1])
        .succeed([2])
        .passes();
    let mut one_worker = Script::new(Scenario {
        policy,
        ..Scenario::default()
    });
    one_worker
        .send([1, 2])
        .fail(1, &delays)
        .dead_letter([1])
        .succeed([2])
        .passes();
}

#[test]
fn healthy_job_waits_for_a_long_one_only_if_no_worker_is_free() {
    let behind_long_job = |mut script: Script| {
        script
            .send([1, 2])
            .begin(&[1])
            .wait(105 * SECOND)
            .end(1, Succeeded)
            .succeed([2]);
        script
    };
    behind_long_job(Script::new(Scenario::default())).passes();
    behind_long_job(Script::plain()).breaks(Rule::Progress);
}

#[test]
fn postponed_jobs_do_not_slow_a_healthy_one_down() {
    let with_pause = |millis| {
        let mut script = Script::plain();
        script.send(1..=101).each(1..=100, |script, job| {
            script.call(&[job], Postponed).wait(millis)
        });
        script
            .succeed([101])
            .wait(POSTPONEMENT_MILLIS)
            .succeed(1..=100);
        script
    };
    with_pause(200).passes();
    with_pause(SECOND).breaks(Rule::Progress);
}

#[test]
fn new_job_gets_its_turn_among_postponed_ones_that_keep_a_worker_busy() {
    let after_rounds = |rounds: usize| {
        let mut script = Script::new(Scenario::default());
        let polls = (1..=20).cycle().take(20 * rounds);
        script.send(1..=21).each(polls, |script, job| {
            script.begin(&[job]).wait(100).end(job, Postponed)
        });
        script
            .succeed([21])
            .wait(POSTPONEMENT_MILLIS)
            .succeed(1..=20);
        script
    };
    after_rounds(2).passes();
    after_rounds(30).breaks(Rule::Progress);
}

#[test]
fn job_may_wait_for_an_instance_or_for_a_lease_but_not_for_ever() {
    let takeover = |event, millis| {
        let mut script = Script::plain();
        script
            .on(2)
            .send([1])
            .succeed([1])
            .on(1)
            .send([2])
            .event(event)
            .wait(millis)
            .on(2)
            .succeed([2]);
        script
    };
    takeover(Event::Kill, 60 * SECOND).passes();
    takeover(Event::Kill, 105 * SECOND).breaks(Rule::Progress);
    takeover(Event::Stop, 60 * SECOND).breaks(Rule::Progress);
    Script::plain()
        .send([1])
        .event(Event::Stop)
        .wait(600 * SECOND)
        .on(2)
        .succeed([1])
        .passes();
}

fn batch_listener(size: usize) -> Script {
    let batch = Some(Batch {
        size,
        linger: 8 * SECOND,
    });
    Script::new(Scenario {
        handler: Handler::Batch,
        batch,
        ..Scenario::default()
    })
}

#[test]
fn batches_stay_batches_after_a_deployment() {
    let deployed = || {
        let mut script = batch_listener(500);
        script.send(1..=255).event(Event::Stop).on(2);
        script
    };
    deployed()
        .each(0..8, |script, power| {
            script.call(&Vec::from_iter(1 << power..2 << power), Succeeded)
        })
        .passes();
    deployed().succeed(1..=255).breaks(Rule::BatchSize);
}

#[test]
fn batches_fill_again_after_an_outage() {
    let jobs = Vec::from_iter(1..=300);
    let in_batches_of = |length| {
        let mut script = batch_listener(50);
        script.scenario.policy = Policy::Patient;
        script.send(1..=300).each(1..=300, |script, job| {
            script.call(&[job], FailedInOutage).wait(5)
        });
        script
            .wait(SECOND)
            .each(jobs.chunks(length), |script, batch| {
                script.call(batch, Succeeded)
            });
        script
    };
    in_batches_of(50).passes();
    in_batches_of(1).breaks(Rule::BatchSize);
    in_batches_of(5).breaks(Rule::BatchSize);
    in_batches_of(60).breaks(Rule::BatchSize);
}

#[test]
fn small_batches_are_right_if_few_jobs_are_waiting() {
    batch_listener(500)
        .each(1..=50, |script, job| {
            script.send([job]).wait(8 * SECOND).succeed([job]).wait(1)
        })
        .passes();
}

#[test]
fn batches_lack_only_the_jobs_that_a_limited_instance_cannot_return() {
    let beside = |hold| {
        let mut script = batch_listener(10);
        script.scenario.policy = Policy::Patient;
        script
            .send(1..=40)
            .on(2)
            .report(1, Status::Up, hold)
            .on(1)
            .succeed(1..=40);
        script
    };
    beside(Some(HoldReason::SharedConcurrency)).passes_on(&[Broker::Nats]);
    beside(Some(HoldReason::SharedConcurrency)).breaks_on(&[Broker::Postgres], Rule::BatchSize);
    beside(None).breaks(Rule::BatchSize);
}

#[test]
fn job_waits_for_a_later_one_only_if_that_has_the_last_permit() {
    let with_permits = |permits| {
        let mut script = Script::plain();
        script.scenario.shared_concurrency = Some(permits);
        script
            .send([1])
            .wait(100)
            .send([2])
            .begin(&[2])
            .wait(60 * SECOND)
            .end(2, Succeeded)
            .succeed([1]);
        script
    };
    with_permits(1).passes();
    with_permits(2).breaks(Rule::Progress);
}
