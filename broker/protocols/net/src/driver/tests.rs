use std::time::Duration;

use corriere_core::provider::{Confirmation, Confirmer, Receipt};
use corriere_core::quota::Resource;
use corriere_core::{Clock, Timestamp};
use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::time::{Instant, sleep, timeout};

use super::budget::ledger_with_limit;
use super::pool::Direction;
use super::*;

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const SECOND: Duration = Duration::from_secs(1);

/// Both ends of a connection whose frames have a size that the test knows.
struct Connection {
    driver: Driver<u32>,
    reader: Reader,
    writer: Writer,
    output: Vec<u8>,
    has_unacked: bool,
    clock: Clock,
    peer: DuplexStream,
}

impl Connection {
    fn new(budget: &Budget) -> Self {
        let (ours, peer) = duplex(4 * MIB);
        let (read, write) = split(ours);
        let (clock, limits) = (Clock::manual(Timestamp(1)), Limits::default());
        let mut driver = Driver::new(Pending::any_order(), limits, clock.clone());
        let (reader, mut writer) = (Reader::new(Box::new(read)), Writer::new(Box::new(write)));
        driver.charge_to(budget);
        writer.charge_to(budget.clone(), limits.stall_timeout);
        Self {
            driver,
            reader,
            writer,
            output: Vec::new(),
            has_unacked: false,
            clock,
            peer,
        }
    }

    /// Creates a connection that has sent `bytes` of a frame which it never completes.
    async fn parked(budget: &Budget, bytes: usize) -> Self {
        let mut connection = Self::new(budget);
        connection.send(bytes).await;
        assert!(!connection.receives(usize::MAX).await);
        connection
    }

    async fn send(&mut self, bytes: usize) {
        self.peer.write_all(&vec![0; bytes]).await.unwrap();
    }

    async fn next(&mut self) -> Result<Event<u32>, Error> {
        let (output, has_unacked) = (
            Output::Writer(&mut self.writer, &mut self.output),
            self.has_unacked,
        );
        self.driver
            .next(
                &mut self.reader,
                Demand::Input { assembled: 0 },
                output,
                || has_unacked,
            )
            .await
    }

    async fn frame(&mut self, bytes: usize) -> Result<(), Error> {
        while self.reader.buffer().len() < bytes {
            self.next().await?;
        }
        drop(self.reader.buffer().split_to(bytes));
        self.reader.end_frame();
        Ok(())
    }

    /// Returns whether a frame of `bytes` can be read without waiting, and lets the driver free its
    /// memory.
    async fn receives(&mut self, bytes: usize) -> bool {
        let Ok(result) = timeout(Duration::from_millis(1), self.frame(bytes)).await else {
            return false;
        };
        result.unwrap();
        self.next().now_or_never();
        true
    }

    fn block_send(&mut self, bytes: usize) -> Confirmer {
        let (confirmer, receipt) = Receipt::pending();
        self.driver.track(
            0,
            receipt,
            Cost {
                bytes,
                is_async_send: true,
                has_no_timeout: true,
            },
        );
        self.next().now_or_never();
        confirmer
    }

    /// Lets the stall timeout expire, and returns the error that this causes.
    fn stall(&mut self) -> Option<Error> {
        assert!(self.next().now_or_never().is_none());
        self.clock.advance(Limits::default().stall_timeout);
        self.next().now_or_never().map(Result::unwrap_err)
    }
}

fn user(budgets: &Budgets, name: &str, limit: usize) -> Budget {
    budgets.get(&ledger_with_limit(limit).account(name))
}

fn used(budgets: &Budgets) -> usize {
    budgets.usage().iter().map(|(_, bytes)| bytes).sum()
}

#[tokio::test(start_paused = true)]
async fn connection_yields_after_a_long_turn_but_not_after_waiting() {
    let mut connection = Connection::new(&Budget::new(0));
    assert!(connection.driver.pace().now_or_never().is_some());
    sleep(SECOND).await;
    assert!(connection.driver.pace().now_or_never().is_none());
    assert!(connection.next().now_or_never().is_none());
    assert!(connection.driver.pace().now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn memory_is_reserved_as_a_frame_arrives_and_freed_when_it_ends() {
    let account = ledger_with_limit(10 * MIB).account("ann");
    let mut connection = Connection::parked(&Budgets::new(0).get(&account), 60 * KIB).await;
    assert_eq!(account.used(Resource::BufferedBytes), 0);
    connection.send(MIB - 60 * KIB).await;
    assert!(!connection.receives(2 * MIB).await);
    assert_eq!(
        account.used(Resource::BufferedBytes),
        (MIB + SMALL_FRAME_BYTES) as u64
    );
    connection.send(MIB).await;
    assert!(connection.receives(2 * MIB).await);
    assert_eq!(account.used(Resource::BufferedBytes), 0);
}

#[tokio::test(start_paused = true)]
async fn large_frames_are_read_in_order_of_arrival_while_the_budget_is_exhausted() {
    let budget = Budget::new(0);
    let mut first = Connection::parked(&budget, 100 * KIB).await;
    let (mut second, mut third) = (
        Connection::parked(&budget, MIB).await,
        Connection::parked(&budget, MIB).await,
    );
    assert!(
        second.reader.buffer().len() <= 2 * SMALL_FRAME_BYTES,
        "reading should have paused"
    );
    let mut small = Connection::new(&budget);
    small.send(60 * KIB).await;
    assert!(small.receives(60 * KIB).await);

    first.send(MIB - 100 * KIB).await;
    assert!(first.receives(MIB).await);
    // The earlier reads were cancelled, as in a `select!` loop, and have kept their places.
    assert!(third.next().now_or_never().is_none());
    assert!(second.receives(MIB).await);
    assert!(third.receives(MIB).await);
}

#[tokio::test(start_paused = true)]
async fn closing_a_connection_wakes_the_next_one_that_waits_for_its_memory() {
    let budget = Budget::new(0);
    let (holder, waiter) = (
        Connection::parked(&budget, MIB).await,
        Connection::parked(&budget, MIB).await,
    );
    let mut last = Connection::parked(&budget, MIB).await;
    let last = tokio::spawn(async move { last.frame(MIB).await });
    // Waiting for memory does not count against the peer.
    sleep(600 * SECOND).await;
    drop((holder, waiter));
    timeout(SECOND, last).await.unwrap().unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn parked_frames_of_one_user_are_bounded_and_do_not_delay_another_user() {
    let budgets = Budgets::new(0);
    let mut parked = Vec::new();
    for _ in 0..20 {
        parked.push(Connection::parked(&user(&budgets, "eve", MIB), 500 * KIB).await);
    }
    assert!(
        (MIB..2 * MIB).contains(&used(&budgets)),
        "{}",
        used(&budgets)
    );
    let mut bystander = Connection::new(&user(&budgets, "ann", MIB));
    bystander.send(3 * MIB).await;
    assert!(bystander.receives(3 * MIB).await);
}

#[tokio::test]
async fn input_of_a_user_is_limited_to_a_quarter_of_a_large_budget() {
    let budget = Budget::new(256 * MIB);
    let [mut first, mut second, mut third] = [(); 3].map(|()| budget.input_meter());
    assert!(first.reserve(60 * MIB).now_or_never().is_some());
    assert!(second.reserve(60 * MIB).now_or_never().is_some());
    assert!(third.reserve(MIB).now_or_never().is_none());
    drop(second);
    assert!(third.reserve(MIB).now_or_never().is_some());
    first.set_buffered(65 * MIB);
    assert!(third.is_full(MIB, false) && !third.is_full(MIB, true));
}

fn reserves(meter: &mut Meter, bytes: usize) -> bool {
    meter.reserve(bytes).now_or_never().is_some()
}

#[tokio::test(start_paused = true)]
async fn users_take_turns_with_very_large_messages_and_never_wait_with_ordinary_ones() {
    let budgets = Budgets::new(0);
    let [mut eve, mut bob, mut ann, mut ordinary] =
        ["eve", "bob", "ann", "ann"].map(|name| user(&budgets, name, 256 * MIB).input_meter());
    assert!(reserves(&mut eve, 100 * MIB));
    assert_eq!(eve.min_rate(), 8 * KIB);
    assert!(!reserves(&mut bob, 17 * MIB));
    assert!(reserves(&mut ann, 16 * MIB) && !reserves(&mut ann, 17 * MIB));
    assert!(reserves(&mut ordinary, 8 * MIB));
    assert_eq!(eve.min_rate(), 512 * KIB);
    sleep(250 * SECOND).await;
    assert_eq!(eve.min_rate(), MIB);

    eve.set_buffered(100 * MIB);
    eve.release();
    assert!(!reserves(&mut ann, 17 * MIB), "bob has waited longer");
    let ann = tokio::spawn(async move { ann.reserve(100 * MIB).await });
    sleep(SECOND).await;
    // This frees bob's place in the queue, and the overflow slot that he holds without any bytes.
    bob.release();
    assert!(timeout(SECOND, ann).await.unwrap().unwrap());
    assert!(reserves(
        &mut user(&budgets, "bob", 256 * MIB).input_meter(),
        100 * MIB
    ));
}

#[tokio::test(start_paused = true)]
async fn blocked_sends_of_all_users_together_are_bounded() {
    let budgets = Budgets::new(0);
    let meter = |name: &str| user(&budgets, name, 256 * MIB).input_meter();
    let mut blocked = ["a", "b", "c", "d"].map(meter);
    for sender in &mut blocked {
        assert!(reserves(sender, 100 * MIB));
        sender.set_buffered(100 * MIB);
        sender.release();
    }
    let (mut large, mut ordinary) = (meter("ann"), meter("ann"));
    assert!(!reserves(&mut large, 100 * MIB));
    assert!(
        large.is_full(SMALL_FRAME_BYTES, true),
        "a consumer must not wait with its acks forever"
    );
    assert!(reserves(&mut ordinary, 8 * MIB));

    let large = tokio::spawn(async move { large.reserve(100 * MIB).await });
    sleep(SECOND).await;
    blocked[0].set_buffered(0);
    assert!(timeout(SECOND, large).await.unwrap().unwrap());
}

#[tokio::test]
async fn large_output_of_one_user_lowers_the_limit_of_the_others() {
    let budgets = Budgets::new(0);
    let [mut eve, mut first, mut second, mut third] = ["eve", "ann", "ann", "ann"]
        .map(|name| Meter::new(user(&budgets, name, 256 * MIB), Direction::Output));
    eve.set_buffered(300 * MIB);
    assert!(reserves(&mut first, 16 * MIB) && reserves(&mut second, 100 * MIB));
    assert!(!reserves(&mut third, MIB));
    drop(eve);
    assert!(reserves(&mut third, MIB));
}

#[tokio::test]
async fn connection_with_unlimited_input_lets_other_tasks_run() {
    let mut connection = Connection::new(&Budget::new(usize::MAX));
    connection.send(3 * MIB).await;
    let (other, mut bytes) = (tokio::spawn(async {}), 0);
    while !other.is_finished() && bytes < 2 * MIB {
        connection.frame(KIB).await.unwrap();
        bytes += KIB;
    }
    assert!(bytes < MIB / 2, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn objects_that_fill_the_budget_leave_room_for_one_large_frame_at_a_time() {
    let account = ledger_with_limit(4 * MIB).account("eve");
    let _queues = account.charge(Resource::Destinations, 1_024).unwrap();
    let budget = Budgets::new(0).get(&account);
    let (mut first, mut second) = (
        Connection::parked(&budget, MIB).await,
        Connection::new(&budget),
    );
    second.send(MIB).await;
    assert!(!second.receives(MIB).await);
    first.send(2 * MIB).await;
    assert!(first.receives(3 * MIB).await);
    assert!(second.receives(MIB).await);
}

#[tokio::test(start_paused = true)]
async fn each_connection_gets_a_share_of_the_budget_if_there_are_no_users() {
    let budget = Budgets::new(0).get(&ledger_with_limit(4 * MIB).connection_account());
    let _parked = (
        Connection::parked(&budget, 3 * MIB).await,
        Connection::parked(&budget, 3 * MIB).await,
    );
    let mut bystander = Connection::new(&budget);
    bystander.send(900 * KIB).await;
    assert!(bystander.receives(900 * KIB).await);
    bystander.send(2 * MIB).await;
    assert!(
        !bystander.receives(2 * MIB).await,
        "the frame exceeds the share"
    );
}

#[tokio::test(start_paused = true)]
async fn trickled_frame_times_out_however_quickly_it_began() {
    for (limit, initial_bytes, other_bytes, expected_rate) in [
        (0, 10, 10, 8 * KIB),
        (8 * MIB, 3 * MIB, MIB, 8 * KIB),
        (0, MIB, 10, 8 * KIB),
        (0, MIB, MIB, 512 * KIB),
    ] {
        let budget = Budget::new(limit);
        let (mut connection, start) = (
            Connection::parked(&budget, initial_bytes).await,
            Instant::now(),
        );
        let _other = Connection::parked(&budget, other_bytes).await;
        let error = loop {
            match timeout(7 * SECOND, connection.frame(usize::MAX)).await {
                Ok(result) => break result.unwrap_err(),
                Err(_) => connection.send(1).await,
            }
            assert!(start.elapsed() < 31 * SECOND);
        };
        assert!(
            matches!(error, Error::SlowFrame { rate, .. } if rate == expected_rate),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn frames_that_keep_the_minimum_rate_or_complete_in_time_do_not_time_out() {
    let mut connection = Connection::parked(&Budget::new(8 * MIB), 1).await;
    for _ in 0..10 {
        connection.send(200 * KIB).await;
        assert!(
            timeout(20 * SECOND, connection.frame(usize::MAX))
                .await
                .is_err()
        );
    }
    assert!(connection.receives(2_000 * KIB).await);
    // One byte of the next frame is always buffered.
    for _ in 0..10 {
        connection.send(10).await;
        assert!(connection.receives(10).await);
        assert!(timeout(20 * SECOND, connection.frame(10)).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn reading_pauses_while_pending_commands_exceed_a_limit() {
    let limits = Limits::default();
    for (bytes, is_async_send) in [
        (limits.max_async_send_bytes, true),
        (limits.max_request_bytes, false),
    ] {
        let mut connection = Connection::new(&Budget::new(usize::MAX));
        let mut confirmers = Vec::new();
        for is_paused in [false, true] {
            let (confirmer, receipt) = Receipt::pending();
            confirmers.push(confirmer);
            connection.driver.track(
                0,
                receipt,
                Cost {
                    bytes: bytes / 2,
                    is_async_send,
                    has_no_timeout: false,
                },
            );
            connection.send(10).await;
            assert_eq!(connection.receives(10).await, !is_paused);
        }
        connection.has_unacked = true;
        assert!(
            connection.stall().is_none(),
            "the commands will time out by themselves"
        );
        confirmers.pop();
        assert!(connection.receives(10).await);
    }
}

#[tokio::test(start_paused = true)]
async fn connection_is_closed_only_if_its_acks_are_behind_its_blocked_sends() {
    let mut connection = Connection::new(&Budget::new(usize::MAX));
    let _blocked = connection.block_send(3 * MIB);
    assert!(connection.stall().is_none());
    connection.has_unacked = true;
    assert!(matches!(connection.stall(), Some(Error::Deadlock(_))));
}

#[tokio::test(start_paused = true)]
async fn full_budget_pauses_producers_but_not_acks_or_the_replies_of_consumers() {
    let budget = Budget::new(MIB);
    let (mut producer, mut other, mut consumer) = (
        Connection::new(&budget),
        Connection::new(&budget),
        Connection::new(&budget),
    );
    // The frame has its memory, but must not be decoded while the budget is full.
    let mut almost_complete = Connection::parked(&budget, 100 * KIB).await;
    let blocked = producer.block_send(3 * MIB / 2);
    for (connection, bytes, is_read) in [(&mut producer, 10, false), (&mut other, 10, true)] {
        connection.send(bytes).await;
        assert_eq!(connection.receives(bytes).await, is_read);
    }
    almost_complete.send(1).await;
    assert!(!almost_complete.receives(100 * KIB + 1).await);
    consumer.has_unacked = true;
    consumer.send(MIB).await;
    assert!(consumer.receives(MIB).await);

    let also_blocked = other.block_send(MIB);
    consumer.send(MIB).await;
    assert!(!consumer.receives(MIB).await);
    let error = consumer.stall().unwrap().to_string();
    assert!(
        error.contains("1048576 bytes (broker.quotas.buffered_bytes)"),
        "{error}"
    );

    drop((blocked, also_blocked, other));
    assert!(producer.receives(10).await);
    assert!(almost_complete.receives(100 * KIB + 1).await);
}

#[tokio::test(start_paused = true)]
async fn client_that_never_reads_its_responses_is_paused_and_then_closed() {
    let mut connection = Connection::new(&Budget::new(usize::MAX));
    connection.output = vec![0; 5 * MIB];
    connection.send(10).await;
    assert!(
        connection.receives(10).await,
        "a large write in progress must not delay acks"
    );
    connection.output = vec![0; 2 * MIB];
    connection.send(10).await;
    assert!(!connection.receives(10).await);
    assert!(matches!(
        connection.stall(),
        Some(Error::ResponsesNotRead(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn unread_large_message_holds_its_memory_until_another_consumer_needs_it() {
    let budget = Budget::new(MIB);
    let (mut stalled, mut other) = (Connection::new(&budget), Connection::new(&budget));
    assert!(stalled.writer.try_reserve(5 * MIB));
    stalled.output = vec![0; 5 * MIB];
    assert!(timeout(600 * SECOND, stalled.next()).await.is_err());

    assert!(other.writer.try_reserve(100 * KIB) && !other.writer.try_reserve(MIB));
    let other = tokio::spawn(async move {
        assert!(matches!(other.next().await, Ok(Event::Writable)));
        other.writer.try_reserve(MIB)
    });
    assert!(matches!(
        stalled.next().await,
        Err(Error::MessageNotRead(_))
    ));
    drop(stalled);
    assert!(other.await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn closing_connections_do_not_keep_output_memory_from_other_consumers() {
    let budget = Budget::new(MIB);
    let [mut stalled, mut waiting, mut other] = [(); 3].map(|()| Connection::new(&budget));
    assert!(stalled.writer.try_reserve(5 * MIB));
    stalled.output = vec![0; 5 * MIB];
    assert!(timeout(SECOND, stalled.next()).await.is_err());
    assert!(!waiting.writer.try_reserve(2 * MIB) && !other.writer.try_reserve(2 * MIB));

    assert!(
        timeout(SECOND, waiting.writer.drain(&mut waiting.output))
            .await
            .is_err()
    );
    assert!(
        timeout(60 * SECOND, stalled.writer.drain(&mut stalled.output))
            .await
            .is_err()
    );
    assert!(other.writer.try_reserve(2 * MIB));
}

#[tokio::test(start_paused = true)]
async fn each_user_has_a_separate_allowance_for_orphaned_sends() {
    let budgets = Budgets::new(MIB);
    let mut connections =
        ["eve", "eve", "ann"].map(|name| Connection::new(&user(&budgets, name, usize::MAX)));
    let _blocked = connections
        .each_mut()
        .map(|connection| connection.block_send(600 * KIB));
    let permits = connections
        .each_ref()
        .map(|connection| connection.driver.reserve_orphaned_sends());
    assert_eq!(permits.each_ref().map(Option::is_some), [true, false, true]);
}

#[test]
fn commands_complete_in_submission_order_only_if_the_protocol_asks_for_it() {
    for (pending, expected) in [
        (Pending::in_order(), [1, 2]),
        (Pending::any_order(), [2, 1]),
    ] {
        let mut driver = Driver::new(pending, Limits::default(), Clock::system());
        let (confirmer, receipt) = Receipt::pending();
        driver.track(1, receipt, Cost::default());
        driver.track(2, Receipt::ready(Ok(Confirmation::Done)), Cost::default());
        let mut order: Vec<_> = driver
            .try_next_completed()
            .into_iter()
            .map(|(number, _)| number)
            .collect();
        confirmer.confirm(Ok(Confirmation::Done));
        order.extend(std::iter::from_fn(|| driver.try_next_completed()).map(|(number, _)| number));
        assert_eq!(order, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_holds_no_buffers_and_sends_heartbeats() {
    let mut connection = Connection::new(&Budget::new(MIB));
    connection.writer.set_heartbeat_interval(Some(10 * SECOND));
    connection.output.extend_from_slice(&[0; 1_000]);
    connection.send(1_000).await;
    assert!(connection.receives(1_000).await);
    assert!(connection.reader.buffer().capacity() > 0 && connection.output.capacity() > 0);
    assert!(matches!(connection.next().await, Ok(Event::Idle)));
    assert!(matches!(connection.next().await, Ok(Event::HeartbeatDue)));
    assert_eq!(
        (
            connection.reader.buffer().capacity(),
            connection.output.capacity()
        ),
        (0, 0)
    );
}

#[tokio::test(start_paused = true)]
async fn cancelled_read_does_not_reset_the_idle_timeout() {
    let Connection {
        mut reader,
        mut peer,
        ..
    } = Connection::new(&Budget::new(0));
    reader.set_idle_timeout(Some(IdleTimeout::Bytes(3 * SECOND)));
    for _ in 0..2 {
        assert!(timeout(2 * SECOND, reader.read()).await.is_err());
        peer.write_all(b"x").await.unwrap();
        reader.read().await.unwrap();
    }
    for _ in 0..2 {
        assert!(timeout(SECOND, reader.read()).await.is_err());
    }
    assert!(matches!(
        timeout(2 * SECOND, reader.read()).await,
        Ok(Err(Error::Inactive(_)))
    ));
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_does_not_fire_if_input_is_waiting_to_be_read() {
    let Connection {
        mut reader,
        mut peer,
        ..
    } = Connection::new(&Budget::new(0));
    reader.set_idle_timeout(Some(IdleTimeout::Bytes(3 * SECOND)));
    peer.write_all(b"x").await.unwrap();
    sleep(60 * SECOND).await;
    reader.read().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn input_is_read_to_its_end_after_a_write_has_failed() {
    let Connection {
        mut driver,
        mut reader,
        mut writer,
        mut peer,
        ..
    } = Connection::new(&Budget::new(0));
    peer.write_all(b"x").await.unwrap();
    drop(peer);
    let mut events = Vec::new();
    for _ in 0..3 {
        let mut output = b"response".to_vec();
        let output = Output::Writer(&mut writer, &mut output);
        events.push(
            driver
                .next(&mut reader, Demand::Input { assembled: 0 }, output, || {
                    false
                })
                .await,
        );
    }

    assert!(
        matches!(
            events[..],
            [
                Err(Error::Write(_)),
                Ok(Event::Input),
                Err(Error::Truncated)
            ]
        ),
        "{events:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn close_writes_the_last_frame_and_lingers_for_a_limited_time() {
    let (
        Connection {
            reader,
            writer,
            mut peer,
            ..
        },
        start,
    ) = (Connection::new(&Budget::new(0)), Instant::now());
    close(reader, writer, b"error".to_vec(), 2 * SECOND).await;
    assert_eq!(start.elapsed(), 2 * SECOND);
    let mut received = Vec::new();
    peer.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"error");
}
