//! Draws a scenario from a seed. The seed fixes the steps, but not their timing.

use corriere::listener_container::HoldReason;
use corriere_tests::random::Random;

use super::scenario::{Act, Broker, Handler, Policy, Scenario, Source, Step, Work};

const EPISODES: usize = 3;
/// Longer than the checker lets a job wait.
const LONG_HOLD_MILLIS: u64 = 45_000;

/// Draws a listener and a few episodes, each with its own work and event. `server_faults` faults
/// follow them.
pub(super) fn draw(seed: u64, broker: Broker, server_faults: usize) -> Scenario {
    let mut random = Random::new(seed);
    let mut scenario = draw_listener(&mut random);
    scenario.name = format!("seed_{seed}");

    // These episodes come first, because the checker excuses waits for a minute after a fault.
    let mut steps = draw_quiet_spell(&mut random, broker, &scenario);
    if random.one_in(2) {
        steps.extend(draw_rate_limit_during_a_deployment(&mut random));
    }

    for _ in 0..EPISODES {
        steps.extend(draw_work(&mut random, &scenario));
        steps.extend(draw_event(&mut random, &scenario));
        steps.extend(recovery(&scenario));
    }
    for _ in 0..server_faults {
        let work = Work {
            count: 16,
            millis: 400,
            ..Work::default()
        };
        steps.extend([Step::ServerFault(work), Step::Drain, Step::Probe]);
    }
    if scenario.has_recurring_job {
        steps.push(Step::AwaitRun);
    }
    Scenario { steps, ..scenario }
}

/// Returns the steps that wait until the service has recovered from an event.
fn recovery(scenario: &Scenario) -> Vec<Step> {
    let mut steps = vec![Step::Drain, Step::Probe];
    if scenario.has_recurring_job {
        // An instance watches the lease of a crashed run for a minute before it takes over. A
        // deployment in that minute would start the wait again.
        steps.push(Step::AwaitRun);
    }
    steps
}

/// Draws a single worker, which must keep its queue's order through rate limits and restarts.
pub(super) fn draw_ordered(seed: u64) -> Scenario {
    let mut random = Random::with_stream(seed, 1);
    let mut steps = vec![Step::Start];
    for _ in 0..EPISODES {
        let act = *random.pick(&[
            Act::RateLimit(1),
            Act::RateLimit(4),
            Act::RateLimitFor(7_000),
            Act::Fail(2),
        ]);
        steps.push(Step::Send(Work {
            count: 7,
            millis: 50,
            every: random.between(3, 5),
            act,
            group: None,
        }));
        steps.push(Step::Sleep(random.below(3_000)));
        match random.below(3) {
            0 => steps.extend([Step::Stop, Step::Start]),
            1 => steps.extend([Step::Pause, Step::Sleep(2_000), Step::Resume]),
            _ => {}
        }
        steps.push(Step::Drain);
    }

    Scenario {
        name: format!("seed_{seed}_ordered"),
        // Kafka orders only the records of one partition.
        brokers: vec![
            Broker::Corriere,
            Broker::Postgres,
            Broker::ActiveMq,
            Broker::Artemis,
            Broker::RabbitMq,
            Broker::Nats,
        ],
        handler: *random.pick(&[Handler::Plain, Handler::Forward, Handler::Inbox]),
        keeps_queue_order: true,
        stall_threshold: *random.pick(&[None, Some(2_000)]),
        steps,
        ..Scenario::default()
    }
}

fn draw_listener(random: &mut Random) -> Scenario {
    let handler = *random.pick(&[
        Handler::Plain,
        Handler::Batch,
        Handler::Forward,
        Handler::Inbox,
    ]);
    let mut settings = vec![format!(
        "concurrency = '{}'",
        random.pick(&["1", "4-4", "1-8"])
    )];
    if random.one_in(3) {
        settings.push("ack = 'transacted'".to_owned());
    }
    if random.one_in(4) {
        settings.push("circuit_breaker = { failures = 3, open_for = '500ms' }".to_owned());
    }
    let policy = if random.one_in(3) {
        Policy::Patient
    } else {
        Policy::Delay(500)
    };
    let groups = *random.pick(&[0, 3, 7]);
    let source = if random.one_in(3) {
        Source::Topic
    } else {
        Source::Queue
    };
    let has_recurring_job = random.one_in(3);
    settings.push("idle_timeout = '1s'".to_owned());

    let mut scenario = Scenario {
        source,
        handler,
        has_recurring_job,
        settings,
        policy,
        groups,
        ..Scenario::default()
    };
    scenario.stall_threshold = *random.pick(&[None, Some(2_000)]);
    match random.below(6) {
        0 => scenario.shared_concurrency = Some(*random.pick(&[1, 3])),
        1 => scenario.shared_rate = Some(20),
        _ => {}
    }
    scenario
}

/// Returns steps that start two instances. The second joins while the first runs a long job.
fn draw_quiet_spell(random: &mut Random, broker: Broker, scenario: &Scenario) -> Vec<Step> {
    let quick = |count| {
        Step::Send(Work {
            count,
            millis: 100,
            ..Work::default()
        })
    };
    let mut steps = vec![Step::Start, Step::Probe, Step::Drain];
    steps.extend([
        Step::Send(Work {
            act: Act::Hold,
            ..Work::default()
        }),
        Step::AwaitEmptyQueue,
    ]);
    steps.extend([
        quick(random.between(2, 8)),
        Step::Sleep(random.between(3_000, 8_000)),
        quick(1),
    ]);

    let has_room = scenario.workers() > 1 && scenario.shared_concurrency != Some(1);
    let keeps_prefetch = matches!(broker, Broker::ActiveMq | Broker::Artemis);
    if has_room && scenario.groups == 0 && !keeps_prefetch {
        steps.push(Step::AwaitEmptyQueue);
    }
    steps.push(Step::Start);
    if scenario.shared_concurrency == Some(1) {
        // The new instance must stay ready while it waits for a permit.
        steps.push(Step::Sleep(15_000));
    }

    steps.extend([Step::Release, Step::Drain, Step::Probe]);
    steps
}

/// Returns steps that begin and end with two instances.
fn draw_rate_limit_during_a_deployment(random: &mut Random) -> Vec<Step> {
    let quick = Step::Send(Work {
        count: 24,
        millis: 50,
        ..Work::default()
    });
    let limited = Step::Send(Work {
        act: Act::RateLimitFor(LONG_HOLD_MILLIS),
        ..Work::default()
    });
    let mut steps = vec![
        Step::Drain,
        limited,
        Step::AwaitHold(HoldReason::RateLimited),
        quick,
        Step::Start,
    ];
    if !random.one_in(3) {
        steps.push(Step::SpareVictim);
    }
    steps.extend([Step::Stop, quick, Step::Drain, Step::Probe]);
    steps
}

fn draw_work(random: &mut Random, scenario: &Scenario) -> Vec<Step> {
    let mixed = |every, act| {
        Step::Send(Work {
            count: 24,
            millis: 100,
            every,
            act,
            group: None,
        })
    };

    // `patient` would take a minute to give up, and a circuit breaker's trials use no attempts.
    let gives_up = scenario.policy != Policy::Patient && !scenario.has_circuit_breaker();
    match random.below(9) {
        0 => vec![Step::Send(Work {
            count: 80,
            millis: 5,
            ..Work::default()
        })],
        1 => vec![mixed(8, Act::Sleep(2_500))],
        2 => vec![mixed(8, Act::Postpone(2))],
        3 => vec![
            Step::BeginOutage,
            mixed(1, Act::Succeed),
            Step::Sleep(2_000),
            Step::EndOutage,
        ],
        4 => [
            vec![mixed(13, Act::Crash(1))],
            recovery(scenario),
            vec![mixed(1, Act::Succeed)],
        ]
        .concat(),
        5 if gives_up => vec![mixed(10, Act::Fail(u64::MAX))],
        6 => {
            // Every tenant postpones, apart from one whose jobs come last.
            let healthy = Work {
                count: 8,
                millis: 100,
                group: Some(scenario.groups),
                ..Work::default()
            };
            vec![
                Step::Send(Work {
                    count: 14,
                    act: Act::Postpone(2),
                    ..Work::default()
                }),
                Step::Send(healthy),
            ]
        }
        7 => vec![mixed(8, Act::RateLimit(1))],
        _ => vec![mixed(5, Act::Fail(2))],
    }
}

/// Returns steps that begin and end with two instances.
fn draw_event(random: &mut Random, scenario: &Scenario) -> Vec<Step> {
    // The guide lets the calls of an instance that is cut off exceed a shared limit.
    let may_cut_off = !scenario.has_shared_limit();
    let mut steps = vec![Step::Sleep(random.below(1_200)), Step::AwaitCall];
    steps.extend(match random.below(7) {
        0 => vec![Step::Start, Step::Stop, Step::Start, Step::Stop],
        1 => vec![Step::Start, Step::Drain, Step::Probe, Step::Stop],
        2 => vec![Step::Pause, Step::Sleep(2_000), Step::Resume],
        3 => vec![Step::Kill, Step::Drain, Step::Start],
        4 if may_cut_off => vec![Step::Freeze, Step::Drain, Step::Thaw],
        5 if may_cut_off => vec![Step::Silence, Step::Drain, Step::Reconnect],
        _ => vec![Step::Reset(random.between(1, 4))],
    });
    steps
}
