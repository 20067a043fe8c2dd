//! Tests of a wall clock that is set forwards and backwards.

use std::time::Duration;

use corriere_broker::machine::Input;
use corriere_broker_store::StoreOperation;
use corriere_core::{Schedule, Timestamp};

use super::harness::*;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const YEAR_MINUTES: i64 = 365 * 24 * 60;

/// Sets the wall clock to `minutes` ahead of the true time.
fn set_clock(harness: &mut Harness, minutes: i64) {
    harness.skew_millis = minutes * 60_000;
    harness.step(Input::Tick);
}

fn with_schedule(schedule: &Schedule) -> Harness {
    let mut harness = Harness::new();
    let (connection, mut job) = (harness.connect(), message(&queue("orders"), 1));
    schedule.apply_to(&mut job);
    harness.send(connection, job);
    harness
}

fn deliveries_within(harness: &mut Harness, time: Duration) -> usize {
    let before = harness.pending(&queue("orders")).len();
    harness.advance(time);
    harness.pending(&queue("orders")).len() - before
}

#[test]
fn expiry_follows_the_clock_in_both_directions() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    set_clock(&mut harness, 10);
    set_clock(&mut harness, 0);
    harness.send(connection, with_expiration(&orders, 1, NOW.0 + 300_000));
    set_clock(&mut harness, -10);
    harness.advance(14 * MINUTE);
    assert_eq!(harness.pending(&orders), [1]);
    set_clock(&mut harness, -9);
    assert_eq!(harness.stats(&orders).expired, 1);
}

#[test]
fn message_that_was_in_flight_while_the_clock_was_ahead_still_expires() {
    let mut harness = Harness::new();
    let (connection, orders) = (harness.connect(), queue("orders"));
    let consumer = harness.consumer(connection, &orders, window(5));
    harness.send(connection, with_expiration(&orders, 1, NOW.0 + 60_000));
    set_clock(&mut harness, 10);
    set_clock(&mut harness, 0);
    harness.close(consumer, 0);
    assert_eq!(harness.pending(&orders), [1]);
    harness.advance(MINUTE);
    assert_eq!(harness.stats(&orders).expired, 1);
}

#[test]
fn redelivery_delay_ignores_steps_but_is_stored_in_wall_clock_time() {
    for minutes in [10, -10] {
        let mut harness = Harness::new();
        let (connection, orders) = (harness.connect(), queue("orders"));
        let consumer = harness.consumer(connection, &orders, window(5));
        set_clock(&mut harness, 1);
        harness.send(connection, message(&orders, 1));
        assert_eq!(sequences(&harness.received(consumer)), [1]);
        harness.ack(consumer, 1, 1, failed());
        let Some(StoreOperation::DeliveryState { state, .. }) = harness.operations.last() else {
            panic!("{:?}", harness.operations);
        };
        assert_eq!(state.not_before, Some(Timestamp(NOW.0 + 61_000)));
        set_clock(&mut harness, minutes);
        harness.advance(SECOND / 2);
        assert!(harness.received(consumer).is_empty());
        harness.advance(SECOND / 2);
        assert_eq!(sequences(&harness.received(consumer)), [1]);
    }
}

#[test]
fn delivery_time_waits_for_a_clock_that_was_set_back() {
    let mut harness = with_schedule(&Schedule::at(NOW.saturating_add(MINUTE)));
    set_clock(&mut harness, -10);
    assert_eq!(deliveries_within(&mut harness, 11 * MINUTE - SECOND), 0);
    assert_eq!(deliveries_within(&mut harness, SECOND), 1);
}

#[test]
fn periodic_schedule_keeps_its_pace_after_any_step() {
    let mut harness = with_schedule(&Schedule::every(MINUTE));
    harness.advance(MINUTE);
    for minutes in [-10, YEAR_MINUTES, 0] {
        set_clock(&mut harness, minutes);
        assert_eq!(deliveries_within(&mut harness, 3 * MINUTE), 3, "{minutes}");
    }
}

#[test]
fn cron_schedule_repeats_no_slot_after_a_small_step_and_resumes_after_a_large_one() {
    let mut harness = with_schedule(&Schedule::cron("* * * * *"));
    harness.advance(5 * MINUTE);
    set_clock(&mut harness, -3);
    assert_eq!(deliveries_within(&mut harness, 3 * MINUTE), 0);
    assert_eq!(deliveries_within(&mut harness, MINUTE), 1);
    set_clock(&mut harness, YEAR_MINUTES);
    set_clock(&mut harness, 0);
    assert_eq!(deliveries_within(&mut harness, 3 * MINUTE), 3);
}
