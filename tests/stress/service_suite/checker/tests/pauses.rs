//! A listener that is paused, stopped or rate limited begins no calls.

use corriere::listener_container::HoldReason::Paused;

use super::{Rule, SECOND, Script};
use crate::service_suite::history::Event::{Pause, Stop};
use crate::service_suite::history::Outcome::{RateLimited, Succeeded};
use crate::service_suite::history::Record;
use crate::service_suite::history::Status::Up;
use crate::service_suite::scenario::Broker::{ActiveMq, Corriere, Kafka, Nats, Postgres, RabbitMq};

#[test]
fn paused_listener_begins_nothing_until_it_is_resumed() {
    let paused = || {
        let mut script = Script::plain();
        script
            .send([1, 2])
            .begin(&[1])
            .event(Pause)
            .wait(20 * SECOND)
            .end(1, Succeeded);
        script
    };
    paused().resume().succeed([2]).passes();
    paused().on(2).succeed([2]).passes();
    paused().succeed([2]).resume().breaks(Rule::Pause);
    paused().succeed([2]).breaks(Rule::Pause);
}

#[test]
fn each_worker_may_begin_the_job_that_it_had_taken_before_a_pause() {
    Script::plain()
        .send(1..=4)
        .event(Pause)
        .succeed(1..=4)
        .passes();
    Script::plain()
        .send(1..=5)
        .event(Pause)
        .succeed(1..=5)
        .breaks(Rule::Pause);
    Script::plain()
        .event(Pause)
        .wait(1)
        .send([1])
        .succeed([1])
        .breaks(Rule::Pause);
}

#[test]
fn shared_pause_reaches_every_instance() {
    let paused = || {
        let mut script = Script::plain();
        script
            .send(1..=9)
            .record(Record::Event {
                event: Pause,
                instance: None,
            })
            .on(2);
        script
    };
    paused()
        .wait(SECOND)
        .succeed(1..=9)
        .report(1, Up, Some(Paused))
        .passes();
    paused()
        .report(1, Up, Some(Paused))
        .succeed(1..=9)
        .breaks(Rule::Pause);
    paused()
        .wait(20 * SECOND)
        .succeed(1..=9)
        .breaks(Rule::Pause);
}

#[test]
fn stopping_listener_begins_nothing() {
    Script::plain()
        .send([1])
        .event(Stop)
        .wait(SECOND)
        .succeed([1])
        .passes();
    Script::plain()
        .send([1])
        .event(Stop)
        .wait(20 * SECOND)
        .succeed([1])
        .breaks(Rule::Pause);
}

#[test]
fn long_rate_limit_lasts_until_the_listener_is_resumed() {
    let limited_for = |millis| {
        let mut script = Script::plain();
        script
            .send([1, 2])
            .call(&[1], RateLimited(60 * SECOND))
            .wait(millis);
        script
    };
    limited_for(0)
        .succeed([2])
        .wait(60 * SECOND)
        .succeed([1])
        .passes();
    limited_for(20 * SECOND)
        .event(Pause)
        .resume()
        .succeed([2])
        .wait(40 * SECOND)
        .succeed([1])
        .passes();
    limited_for(20 * SECOND)
        .succeed([2])
        .wait(40 * SECOND)
        .succeed([1])
        .breaks(Rule::Schedule);
}

#[test]
fn pause_shortens_one_delay_and_only_on_activemq() {
    let retries = |delays: &[u64]| {
        let mut script = Script::plain();
        script
            .send([1])
            .fail(1, &[0])
            .event(Pause)
            .resume()
            .fail(1, delays)
            .succeed([1]);
        script
    };
    retries(&[SECOND]).passes_on(&[ActiveMq]);
    retries(&[SECOND]).breaks_on(&[Corriere, Postgres, RabbitMq, Nats, Kafka], Rule::Schedule);
    retries(&[0]).breaks(Rule::Schedule);
}
