use super::*;

/// A model of ActiveMQ's list of dispatched messages. It validates acks as ActiveMQ does.
#[derive(Default)]
struct DispatchList(Vec<i64>);

impl DispatchList {
    /// Removes the messages in `range` from the list. Panics if the first or last message is not in
    /// the list, or if `range.count` does not match the number of messages.
    fn settle(&mut self, range: &AckRange) {
        let position = |id: &MessageId| {
            let number = id.producer_sequence_id;
            self.0
                .iter()
                .position(|entry| *entry == number)
                .unwrap_or_else(|| panic!("{number} is not in {:?}", self.0))
        };
        let first = position(&range.first);
        let last = position(&range.last);
        assert_eq!(
            last + 1 - first,
            range.count,
            "the range of {range:?} in {:?}",
            self.0
        );
        self.0.drain(first..=last);
    }
}

fn id(number: i64) -> MessageId {
    MessageId {
        producer_sequence_id: number,
        broker_sequence_id: 100 + number,
        ..MessageId::default()
    }
}

fn new_subscription(flow: Flow, redelivery: Redelivery) -> Subscription {
    let destination = Destination::new(corriere_core::DestinationKind::Queue, "q");
    let consumer = ConsumerId::default();
    Subscription::new(
        SubscriptionId(1),
        SessionId(1),
        consumer,
        destination,
        flow,
        redelivery,
    )
}

fn windowed(prefetch: u32, extension: Option<u32>) -> Subscription {
    let policy = RedeliveryPolicy::default()
        .with_initial_delay(Duration::ZERO)
        .with_delay(Duration::ZERO);
    new_subscription(
        Flow::Window {
            prefetch,
            extension,
        },
        Redelivery::Client(policy),
    )
}

fn arrive(subscription: &mut Subscription, numbers: std::ops::RangeInclusive<i64>) {
    for number in numbers {
        subscription.push(
            id(number),
            Message::from_text(number.to_string()),
            0,
            Attempts::new(0),
            false,
        );
    }
}

/// Takes all ready deliveries as `(number, text, delivery count, epoch)`.
fn delivered(subscription: &mut Subscription) -> Vec<(u64, String, u32, u32)> {
    std::iter::from_fn(|| subscription.next(Instant::now))
        .map(|dispatch| {
            let text = dispatch
                .message
                .as_text()
                .unwrap()
                .unwrap_or_default()
                .to_owned();
            (
                dispatch.number,
                text,
                dispatch.delivery_count,
                dispatch.epoch,
            )
        })
        .collect()
}

fn failure() -> Cause {
    Cause::failure("no")
}

#[test]
fn out_of_order_acks_produce_valid_ranges() {
    let mut subscription = windowed(10, None);
    let mut list = DispatchList((1..=10).collect());
    arrive(&mut subscription, 1..=10);
    assert_eq!(delivered(&mut subscription).len(), 10);
    for (first, last) in [(3, 3), (5, 6), (1, 7), (2, 2), (8, 10)] {
        for range in subscription.settle(first, last) {
            list.settle(&range);
        }
    }
    assert!(list.0.is_empty(), "{:?}", list.0);
    assert!(
        subscription.settle(1, 10).is_empty(),
        "settled deliveries should be ignored"
    );
    assert!(subscription.settle(7, 3).is_empty() && subscription.settle(0, u64::MAX).is_empty());
}

#[test]
fn released_messages_are_redelivered_in_their_original_order() {
    let mut subscription = windowed(10, None);
    let mut list = DispatchList((1..=6).collect());
    arrive(&mut subscription, 1..=6);
    delivered(&mut subscription);
    subscription.mark_delivered(4);
    for range in subscription.settle(2, 2) {
        list.settle(&range);
    }

    let released = subscription.release(1, 3, None, &failure(), Instant::now());
    assert_eq!(
        released
            .retained
            .iter()
            .map(|range| range.count)
            .sum::<usize>(),
        2
    );
    assert!(released.exhausted.is_empty() && released.returned.is_none());

    let redelivered = delivered(&mut subscription);
    let texts: Vec<_> = redelivered
        .iter()
        .map(|(number, text, count, epoch)| (*number, &**text, *count, *epoch))
        .collect();
    assert_eq!(
        texts,
        [
            (7, "1", 2, 1),
            (8, "3", 2, 1),
            (9, "5", 1, 1),
            (10, "6", 1, 1)
        ]
    );

    // The application has been holding message 4 throughout.
    for range in subscription.settle(4, 10) {
        list.settle(&range);
    }
    assert!(list.0.is_empty(), "{:?}", list.0);
}

#[test]
fn message_over_the_redelivery_limit_is_not_delivered_again() {
    let policy = RedeliveryPolicy::default()
        .with_maximum_redeliveries(Some(1))
        .with_initial_delay(Duration::ZERO);
    let mut subscription = new_subscription(
        Flow::Window {
            prefetch: 5,
            extension: None,
        },
        Redelivery::Client(policy),
    );
    arrive(&mut subscription, 1..=2);
    delivered(&mut subscription);
    assert!(
        subscription
            .release(1, 1, None, &failure(), Instant::now())
            .exhausted
            .is_empty()
    );
    assert_eq!(delivered(&mut subscription).len(), 2);

    let released = subscription.release(3, 3, None, &failure(), Instant::now());
    assert_eq!(
        released.exhausted,
        [AckRange {
            first: id(1),
            last: id(1),
            count: 1
        }]
    );
    assert_eq!(delivered(&mut subscription), [(5, "2".to_owned(), 1, 2)]);
    assert_eq!(subscription.last_delivered(), -1);
}

#[test]
fn message_is_delayed_indefinitely_if_its_redelivery_deadline_overflows() {
    let mut subscription = windowed(5, None);
    arrive(&mut subscription, 1..=1);
    delivered(&mut subscription);
    let now = Instant::now();
    let released = subscription.release(1, 1, Some(Duration::MAX), &failure(), now);
    assert!(
        released
            .due
            .iter()
            .all(|due| *due > now + Duration::from_secs(1_000_000))
    );
    assert!(delivered(&mut subscription).is_empty());
    assert!(subscription.is_blocked());
}

#[test]
fn client_extends_the_prefetch_window_for_delivered_messages_up_to_a_limit() {
    let mut unbounded = windowed(4, None);
    arrive(&mut unbounded, 1..=4);
    delivered(&mut unbounded);
    unbounded.mark_delivered(1);
    assert_eq!(unbounded.extend_window(), None);
    unbounded.mark_delivered(2);
    assert_eq!(unbounded.extend_window(), Some((id(2), 2)));
    assert_eq!(unbounded.extend_window(), None);
    let mut bounded = windowed(4, Some(2));
    arrive(&mut bounded, 1..=4);
    delivered(&mut bounded);
    bounded.mark_delivered(4);
    assert_eq!(bounded.extend_window(), Some((id(4), 2)));
    // The broker reduces the extension by the number of settled messages.
    bounded.settle(1, 2);
    assert_eq!(bounded.extend_window(), Some((id(4), 2)));
    bounded.settle(3, 4);
    assert_eq!(bounded.extend_window(), None);
}

#[test]
fn message_that_waits_for_its_dead_letter_hook_leaves_room_for_the_next() {
    let mut subscription = windowed(1, Some(0));
    let arrival = subscription.push_exhausted(id(1), Message::from_text("1"), 7);
    assert_eq!(subscription.extend_window(), Some((id(1), 1)));
    arrive(&mut subscription, 2..=2);
    assert_eq!(delivered(&mut subscription).len(), 1);

    subscription.close();
    assert!(!subscription.is_done());
    let ranges = subscription.give_up_exhausted(arrival, &failure());
    assert_eq!((&ranges[0].first, ranges[0].count), (&id(1), 1));
    assert!(subscription.is_done());
}

#[test]
fn rollback_makes_deliveries_unacknowledged_again() {
    let mut subscription = windowed(5, None);
    let mut list = DispatchList((1..=3).collect());
    arrive(&mut subscription, 1..=3);
    delivered(&mut subscription);
    let (_, arrivals) = subscription.settle_in_transaction(1, 2);
    // Deliveries in an open transaction cannot be settled again.
    assert!(subscription.settle(1, 2).is_empty());
    subscription.on_rollback(&arrivals);
    subscription.close();
    assert!(!subscription.is_done());
    for range in subscription.settle(1, 3) {
        list.settle(&range);
    }
    assert_eq!(list.0, [3], "message 3 had not reached the application");
    assert!(subscription.is_done());
}

#[test]
fn skipping_an_undelivered_message_does_not_mark_earlier_messages_as_delivered() {
    let flow = Flow::BrokerManaged {
        drains: VecDeque::new(),
        is_browser: false,
    };
    let mut subscription = new_subscription(flow, Redelivery::Broker);
    arrive(&mut subscription, 1..=4);
    delivered(&mut subscription);
    assert_eq!(
        subscription.skip(3, 3),
        [AckRange {
            first: id(3),
            last: id(3),
            count: 1
        }]
    );
    assert_eq!(
        subscription.mark_delivered(2),
        2,
        "earlier deliveries must still be reported to the broker"
    );
    subscription.settle(1, 2);
    subscription.close();
    assert!(subscription.is_done());
}

#[test]
fn last_delivered_sequence_id_ignores_prefetched_and_acknowledged_messages() {
    let mut subscription = windowed(5, None);
    arrive(&mut subscription, 1..=4);
    delivered(&mut subscription);
    assert_eq!(subscription.last_delivered(), -1);
    subscription.mark_delivered(3);
    subscription.settle(3, 3);
    assert_eq!(subscription.last_delivered(), 102);
    subscription.close();
    assert!(!subscription.is_done());
    subscription.release(1, 2, None, &failure(), Instant::now());
    assert!(subscription.is_done());
    assert_eq!(subscription.last_delivered(), 102);
    assert!(delivered(&mut subscription).is_empty());
}

#[test]
fn redelivery_request_invalidates_messages_that_were_dispatched_before_it() {
    let flow = Flow::BrokerManaged {
        drains: VecDeque::new(),
        is_browser: false,
    };
    let mut subscription = new_subscription(flow, Redelivery::Broker);
    arrive(&mut subscription, 1..=4);
    delivered(&mut subscription);
    subscription.settle(2, 2);
    let released = subscription.release(1, 3, None, &failure(), Instant::now());
    assert_eq!(
        released.returned,
        Some(AckRange {
            first: id(1),
            last: id(3),
            count: 2
        })
    );
    assert!(subscription.is_stale(0) && !subscription.is_stale(1));
    assert!(
        delivered(&mut subscription).is_empty(),
        "the broker redispatches message 4"
    );

    arrive(&mut subscription, 4..=4);
    assert_eq!(delivered(&mut subscription), [(5, "4".to_owned(), 1, 1)]);
    // An empty release is not sent, so the broker's epoch is unchanged and message 4 is redelivered
    // locally.
    assert_eq!(
        subscription
            .release(1, 3, None, &failure(), Instant::now())
            .returned,
        None
    );
    assert!(!subscription.is_stale(1));
    assert_eq!(delivered(&mut subscription), [(6, "4".to_owned(), 1, 2)]);
}

#[test]
fn followers_keep_out_of_the_window_until_their_postponed_message_is_settled() {
    let mut policy = RedeliveryPolicy::default();
    policy.scope = RetryScope::Group;
    let mut subscription = new_subscription(
        Flow::Window {
            prefetch: 1,
            extension: None,
        },
        Redelivery::Client(policy),
    );
    let arrive_in_group = |subscription: &mut Subscription, number: i64| {
        let mut message = Message::from_text(number.to_string());
        message.set_property("JMSXGroupID", "tenant").unwrap();
        subscription.push(id(number), message, 0, Attempts::new(0), false);
    };
    let texts = |subscription: &mut Subscription| {
        Vec::from_iter(delivered(subscription).into_iter().map(|it| it.1))
    };
    arrive_in_group(&mut subscription, 1);
    assert_eq!(texts(&mut subscription), ["1"]);
    let postponed = failure().with_kind(corriere_core::provider::CauseKind::Postponed);
    subscription.release(1, 1, Some(Duration::ZERO), &postponed, Instant::now());
    assert!(subscription.next(Instant::now).is_some());

    // The postponed message fills the prefetch buffer. The broker must still get room for each
    // further message.
    let mut window = 1 + subscription.extend_window().map_or(0, |(_, count)| count);
    for number in 2..=4 {
        assert!(window >= number as usize, "no room for message {number}");
        arrive_in_group(&mut subscription, number);
        assert!(subscription.next(Instant::now).is_none());
        window += subscription.extend_window().map_or(0, |(_, count)| count);
    }
    subscription.mark_delivered(2);
    subscription.settle(2, 2);
    assert_eq!(texts(&mut subscription), ["2", "3", "4"]);
}

#[test]
fn pulling_listener_needs_a_handover_only_if_order_can_matter() {
    let cases = [
        (RetryScope::Exclusive, 0, false, false),
        (RetryScope::Exclusive, 1, false, true),
        (RetryScope::Group, 1, false, false),
        (RetryScope::Group, 0, true, true),
        (RetryScope::Consumer, 1, true, false),
    ];
    for case @ (scope, messages, is_pulling, expected) in cases {
        let mut pull = Pull::default();
        if is_pulling {
            pull.grant(1);
            pull.next_request(false, &mut Vec::new());
            pull.on_response();
        }
        let mut policy = RedeliveryPolicy::default().with_delay(Duration::ZERO);
        policy.scope = scope;
        let mut subscription = new_subscription(Flow::Pull(pull), Redelivery::Client(policy));
        arrive(&mut subscription, 1..=messages);

        subscription.close();
        subscription.take_drains();
        assert_eq!(subscription.needs_handover(), expected, "{case:?}");
    }
}
