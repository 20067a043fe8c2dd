//! An event excuses only what it has touched.

use super::{BROKERS, HOUR, Rule, SECOND, Script, check};
use crate::service_suite::history::Event::{
    Failover, Freeze, Kill, Reset, ServerFault, Silence, Stop,
};
use crate::service_suite::history::Outcome::{Interrupted, Postponed, Succeeded};
use crate::service_suite::history::Record;
use crate::service_suite::promises::Exception;
use crate::service_suite::scenario::Broker::{
    ActiveMq, Artemis, Corriere, Kafka, Nats, Postgres, RabbitMq,
};
use crate::service_suite::scenario::{Handler, Policy};

#[test]
fn freeze_does_not_excuse_what_a_later_stop_repeats() {
    let stop_after = |pause| {
        let mut script = Script::plain();
        script
            .event(Freeze)
            .wait(pause)
            .send(1..=200)
            .succeed(1..=200)
            .event(Stop)
            .on(2)
            .succeed(1..=200);
        script
    };
    stop_after(0).passes();
    stop_after(20 * SECOND).breaks(Rule::NoRepeat);
    stop_after(HOUR).breaks(Rule::NoRepeat);
}

#[test]
fn kill_repeats_only_jobs_that_had_just_ended() {
    let kill_after = |pause| {
        let mut script = Script::plain();
        script
            .send(1..=200)
            .succeed(1..=200)
            .wait(pause)
            .event(Kill)
            .on(2)
            .succeed(1..=200);
        script
    };
    kill_after(SECOND).passes();
    kill_after(20 * SECOND).breaks(Rule::NoRepeat);
    kill_after(HOUR).breaks(Rule::NoRepeat);
}

#[test]
fn kill_repeats_a_job_once_and_soon() {
    Script::plain()
        .send([1])
        .succeed([1])
        .event(Kill)
        .on(2)
        .wait(20 * SECOND)
        .succeed([1])
        .passes();
    Script::plain()
        .send([1])
        .succeed([1])
        .event(Kill)
        .on(2)
        .wait(HOUR)
        .succeed([1])
        .breaks(Rule::NoRepeat);
    Script::plain()
        .send([1])
        .succeed([1])
        .event(Kill)
        .on(2)
        .succeed([1, 1])
        .breaks(Rule::NoRepeat);
}

#[test]
fn reset_repeats_a_job_once_and_only_if_it_had_just_ended() {
    Script::plain()
        .send([1])
        .succeed([1])
        .event(Reset)
        .succeed([1])
        .passes_on(&[Corriere, RabbitMq]);
    Script::plain()
        .send([1])
        .succeed([1])
        .event(Reset)
        .succeed([1])
        .breaks_on(&[Postgres, Kafka], Rule::NoRepeat);
    Script::plain()
        .send([1])
        .succeed([1])
        .event(Reset)
        .succeed([1, 1])
        .breaks(Rule::NoRepeat);
    Script::plain()
        .send([1])
        .succeed([1])
        .wait(HOUR)
        .event(Reset)
        .succeed([1])
        .breaks(Rule::NoRepeat);
}

#[test]
fn event_does_not_excuse_the_jobs_of_another_instance() {
    let kill = |victim| {
        let mut script = Script::plain();
        script
            .send([1])
            .succeed([1])
            .on(victim)
            .event(Kill)
            .on(3)
            .succeed([1]);
        script
    };
    kill(1).passes();
    kill(2).breaks(Rule::NoRepeat);
}

#[test]
fn event_excuses_only_while_it_lasts() {
    let thaw = |has_lasted| {
        let mut script = Script::plain();
        script
            .send([1])
            .begin(&[1])
            .event(Freeze)
            .on(2)
            .succeed([1])
            .on(1)
            .end(1, Interrupted);
        script.send([2]).on(2).succeed([2]).wait(HOUR);
        if has_lasted {
            script.record(Record::EventEnded {
                event: Freeze,
                instance: Some(1),
            });
        }
        script.on(1).succeed([2]);
        script
    };
    thaw(true).passes();
    thaw(false).breaks(Rule::NoRepeat);
}

#[test]
fn kill_costs_a_prefetched_job_one_attempt_on_activemq() {
    let kills_and_failures = |kills, failures| {
        let mut script = Script::plain();
        script.send([1]).each(1..=kills, |script, instance| {
            script.on(instance).event(Kill)
        });
        script
            .on(9)
            .fail(1, &vec![SECOND; failures])
            .dead_letter([1]);
        script
    };
    kills_and_failures(1, 6).passes_on(&[ActiveMq]);
    kills_and_failures(7, 0).passes_on(&[ActiveMq]);
    kills_and_failures(1, 6)
        .breaks_on(&[Corriere, Postgres, RabbitMq, Nats, Kafka], Rule::Attempts);
    kills_and_failures(1, 5).breaks(Rule::Attempts);
    kills_and_failures(1, 0).breaks(Rule::Attempts);
    Script::plain()
        .event(Kill)
        .wait(HOUR)
        .send(1..=200)
        .dead_letter(1..=200)
        .breaks(Rule::Attempts);
    Script::plain()
        .send(1..=200)
        .event(Kill)
        .wait(HOUR)
        .dead_letter(1..=200)
        .breaks(Rule::Attempts);
}

#[test]
fn kill_moves_one_part_of_a_group_on_activemq() {
    let kill_and_run = |pause, order: [u64; 4]| {
        let mut script = Script::plain();
        script
            .send_group(1..=4)
            .event(Kill)
            .wait(pause)
            .on(2)
            .succeed(order);
        script
    };
    kill_and_run(0, [3, 4, 1, 2]).passes_on(&[ActiveMq]);
    kill_and_run(0, [3, 4, 1, 2]).breaks_on(&[Corriere, Postgres, Kafka], Rule::Order);
    kill_and_run(0, [4, 3, 2, 1]).breaks(Rule::Order);
    kill_and_run(HOUR, [3, 4, 1, 2]).breaks(Rule::Order);
    Script::plain()
        .event(Kill)
        .wait(HOUR)
        .send_group(1..=4)
        .on(2)
        .succeed([4, 3, 2, 1])
        .breaks(Rule::Order);
    Script::plain()
        .event(Kill)
        .wait(20 * SECOND)
        .send_group([1, 2])
        .on(2)
        .succeed([2, 1])
        .breaks(Rule::Order);
}

#[test]
fn clean_restart_of_postgresql_excuses_no_overlap_and_no_repetition() {
    let overlap_after = |event| {
        let mut script = Script::plain();
        script
            .send([1])
            .begin(&[1])
            .event(event)
            .on(2)
            .succeed([1])
            .on(1)
            .end(1, Succeeded);
        script
    };
    overlap_after(Failover).passes_on(&[Postgres]);
    overlap_after(ServerFault).passes_on(&[Corriere, ActiveMq, RabbitMq, Nats, Kafka]);
    overlap_after(ServerFault).breaks_on(&[Postgres], Rule::NoOverlap);
    overlap_after(ServerFault).breaks_on(&[Postgres], Rule::NoRepeat);
}

#[test]
fn interruption_is_an_attempt_only_if_the_job_may_have_caused_it() {
    let seven = |event| {
        let mut script = Script::plain();
        script.send([1]).each(1..=7, |script, instance| {
            script
                .on(instance)
                .begin(&[1])
                .event(event)
                .end(1, Interrupted)
                .wait(SECOND)
        });
        script.dead_letter([1]);
        script
    };
    seven(Kill).passes();
    seven(Stop).breaks(Rule::Attempts);
}

#[test]
fn job_that_keeps_crashing_is_given_up() {
    let crashes = |count| {
        let mut script = Script::plain();
        script.send([1]).each(1..=count, |script, instance| {
            script.on(instance).begin(&[1]).event(Kill)
        });
        script.dead_letter([1]);
        script
    };
    crashes(24).passes();
    crashes(70).breaks(Rule::MaxAttempts);
}

#[test]
fn kill_shortens_a_long_delay_only_where_the_process_keeps_it() {
    let kill_after = |pause| {
        let mut script = Script::of(Handler::Plain, Policy::Delay(HOUR));
        script
            .send([1])
            .fail(1, &[pause])
            .event(Kill)
            .on(2)
            .succeed([1]);
        script
    };
    kill_after(SECOND).passes();
    kill_after(HOUR / 2).passes_on(&[ActiveMq, RabbitMq]);
    kill_after(HOUR / 2).breaks_on(&[Corriere, Postgres, Kafka], Rule::Schedule);
}

#[test]
fn event_shortens_one_delay() {
    let retries = |delays: &[u64]| {
        let mut script = Script::plain();
        script
            .send([1])
            .fail(1, &[0])
            .event(Silence)
            .fail(1, delays)
            .succeed([1]);
        script
    };
    retries(&[SECOND; 3]).passes();
    retries(&[0; 3]).breaks(Rule::Schedule);
}

#[test]
fn stop_shortens_the_delay_of_a_whole_batch_only_where_the_process_keeps_it() {
    let mut script = Script::of(Handler::Batch, Policy::Default);
    script
        .send([1, 2])
        .call(&[1, 2], Postponed)
        .event(Stop)
        .on(2)
        .call(&[1, 2], Succeeded);
    assert!(!script.broken_on(ActiveMq).contains(&Rule::Schedule));
    script.breaks_on(&[Corriere, Postgres, Kafka], Rule::Schedule);
}

#[test]
fn graceful_stop_restarts_neither_the_attempts_nor_the_backoff() {
    let stop_between = |before: &[u64], after: &[u64]| {
        let mut script = Script::of(Handler::Plain, Policy::Default);
        script
            .send([1])
            .fail(1, before)
            .event(Stop)
            .on(2)
            .fail(1, after)
            .succeed([1]);
        script
    };
    stop_between(&[SECOND, 3 * SECOND], &[9 * SECOND]).passes();
    stop_between(&[SECOND, 3 * SECOND], &[SECOND])
        .breaks_on(&[Corriere, Postgres, Kafka], Rule::Schedule);

    let mut script = Script::plain();
    script
        .send([1])
        .fail(1, &[SECOND; 4])
        .event(Stop)
        .on(2)
        .fail(1, &[SECOND; 7])
        .dead_letter([1]);
    script.breaks_on(&[Corriere, Postgres, Kafka], Rule::MaxAttempts);
}

#[test]
fn output_of_an_inbox_is_repeated_once_and_only_after_a_fault() {
    let inbox = || Script::of(Handler::Inbox, Policy::Default);
    inbox().send([1]).succeed([1]).output([1]).passes();
    inbox()
        .send([1])
        .succeed([1])
        .output([1, 1])
        .breaks(Rule::OneOutput);

    let kill_and_repeat = |pause, repeats| {
        let mut script = inbox();
        script
            .send([1])
            .succeed([1])
            .output([1])
            .wait(pause)
            .event(Kill)
            .output(vec![1; repeats]);
        script
    };
    kill_and_repeat(0, 1).passes_on(&[Corriere, ActiveMq, Artemis, RabbitMq, Nats, Kafka]);
    kill_and_repeat(0, 1).breaks_on(&[Postgres], Rule::OneOutput);
    kill_and_repeat(0, 2).breaks(Rule::OneOutput);
    kill_and_repeat(HOUR, 1).breaks(Rule::OneOutput);
}

#[test]
fn repeated_output_of_an_inbox_has_the_key_of_the_first() {
    let repeat = |first: Option<&str>, second: Option<&str>| {
        let output = |key: Option<&str>| Record::Output {
            job: 1,
            key: key.map(str::to_owned),
        };
        let mut script = Script::of(Handler::Inbox, Policy::Default);
        script
            .send([1])
            .succeed([1])
            .record(output(first))
            .event(Kill)
            .record(output(second));
        script
    };
    repeat(Some("a"), Some("a")).passes_on(&[Corriere, Kafka]);
    repeat(Some("a"), Some("b")).breaks(Rule::OneOutput);
    repeat(Some("a"), None).breaks(Rule::OneOutput);
    repeat(None, None).breaks(Rule::OneOutput);
}

#[test]
fn repeat_of_a_prefetched_job_is_a_known_failure_only_on_nats_after_a_silence() {
    let is_known = |broker, event| {
        let mut script = Script::plain();
        script
            .send([1])
            .event(event)
            .on(2)
            .succeed([1])
            .wait(15 * SECOND)
            .on(1)
            .succeed([1]);
        script.breaks_on(&[broker], Rule::NoRepeat);

        let violations = check(broker, &script.scenario, &script.history);
        Exception::known_failures().iter().any(|known| {
            known.covers(broker, &script.scenario)
                && violations.iter().all(|it| known.describes(it))
        })
    };
    assert!(is_known(Nats, Silence));
    assert!(!is_known(Nats, Freeze));
    assert!(!is_known(RabbitMq, Silence));
}

#[test]
fn repeated_call_repeats_its_output_unless_its_commit_is_atomic() {
    let mut script = Script::of(Handler::Forward, Policy::Default);
    script
        .send([1])
        .succeed([1])
        .output([1])
        .event(Kill)
        .on(2)
        .succeed([1])
        .output([1]);
    script.passes_on(&BROKERS);
    script
        .scenario
        .settings
        .push("ack = 'transacted'".to_owned());
    script.passes_on(&[RabbitMq, Nats, Kafka]);
    script.breaks_on(&[Corriere, Postgres, ActiveMq], Rule::OneOutput);
}

#[test]
fn kill_repeats_a_dead_letter_once_and_only_where_the_process_sends_it() {
    let kill_and_repeat = |pause, repeats| {
        let mut script = Script::plain();
        script
            .send([1])
            .fail(1, &[SECOND; 7])
            .dead_letter([1])
            .wait(pause)
            .event(Kill);
        script.dead_letter(vec![1; repeats]);
        script
    };
    kill_and_repeat(0, 1).passes_on(&[RabbitMq, Kafka]);
    kill_and_repeat(0, 1).breaks_on(&[Corriere, Postgres], Rule::OneDeadLetter);
    kill_and_repeat(0, 2).breaks(Rule::OneDeadLetter);
    kill_and_repeat(HOUR, 1).breaks(Rule::OneDeadLetter);
}

#[test]
fn group_that_goes_back_repeats_its_later_jobs_too() {
    let after = |event| {
        let mut script = Script::plain();
        script.send_group(1..=3).succeed([1, 2]).event(event).on(2);
        script
    };
    for event in [Kill, Freeze, Silence] {
        after(event).succeed([2, 3]).passes();
        after(event).succeed([1, 2, 3]).passes();
        after(event).call(&[1, 2, 3], Succeeded).passes();
        after(event).succeed([3, 2]).breaks(Rule::NoStaleRepeat);
        after(event).succeed([1, 3]).breaks(Rule::NoStaleRepeat);
        after(event).succeed([2, 1, 3]).breaks(Rule::NoStaleRepeat);
        after(event)
            .call(&[2, 1, 3], Succeeded)
            .breaks(Rule::NoStaleRepeat);
    }
}

#[test]
fn only_a_process_that_wakes_up_may_start_a_stale_job() {
    let stale_after = |event| {
        let mut script = Script::plain();
        script
            .send_group([1, 2])
            .event(event)
            .on(2)
            .succeed([1, 2])
            .on(1)
            .succeed([1]);
        script
    };
    stale_after(Freeze).passes();
    stale_after(Silence).breaks(Rule::NoStaleRepeat);
    stale_after(Reset).breaks(Rule::NoStaleRepeat);
}
