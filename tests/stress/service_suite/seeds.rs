//! Draws a scenario from a seed. The seed fixes the steps, but not their timing.

use corriere_tests::random::Random;

use super::scenario::{Act, Handler, Policy, Scenario, Source, Step, Work};

const EPISODES: usize = 3;

/// Draws a listener and a few episodes, each with its own work and event. `server_faults` faults follow them.
pub(super) fn draw(seed: u64, server_faults: usize) -> Scenario {
    let mut random = Random::new(seed);
    let mut scenario = draw_listener(&mut random);
    scenario.name = format!("seed_{seed}");
    let mut steps = vec![Step::Start, Step::Start, Step::Probe];
    for _ in 0..EPISODES {
        steps.extend(draw_work(&mut random, &scenario));
        steps.extend(draw_event(&mut random));
        steps.extend([Step::Drain, Step::Probe]);
    }
    for _ in 0..server_faults {
        let work = Work { count: 16, millis: 400, ..Work::default() };
        steps.extend([Step::ServerFault(work), Step::Drain, Step::Probe]);
    }
    if scenario.has_recurring_job {
        steps.push(Step::AwaitRun);
    }
    Scenario { steps, ..scenario }
}

fn draw_listener(random: &mut Random) -> Scenario {
    let handler = *random.pick(&[Handler::Plain, Handler::Batch, Handler::Forward, Handler::Inbox]);
    let mut settings = vec![format!("concurrency = '{}'", random.pick(&["1", "4-4", "1-8"]))];
    if random.one_in(3) {
        settings.push("ack = 'transacted'".to_owned());
    }
    if random.one_in(4) {
        settings.push("circuit_breaker = { failures = 3, open_for = '500ms' }".to_owned());
    }
    let policy = if random.one_in(3) { Policy::Patient } else { Policy::Delay(500) };
    let groups = *random.pick(&[0, 3, 7]);
    let source = if random.one_in(3) { Source::Topic } else { Source::Queue };
    let has_recurring_job = random.one_in(3);
    Scenario { source, handler, has_recurring_job, settings, policy, groups, ..Scenario::default() }
}

fn draw_work(random: &mut Random, scenario: &Scenario) -> Vec<Step> {
    let mixed = |every, act| Step::Send(Work { count: 24, millis: 100, every, act, group: None });
    // `patient` would take a minute to give up, and a circuit breaker's trials use no attempts.
    let gives_up = scenario.policy != Policy::Patient && !scenario.has_circuit_breaker();
    match random.below(8) {
        0 => vec![Step::Send(Work { count: 80, millis: 5, ..Work::default() })],
        1 => vec![mixed(8, Act::Sleep(2_500))],
        2 => vec![mixed(8, Act::Postpone(2))],
        3 => vec![Step::BeginOutage, mixed(1, Act::Succeed), Step::Sleep(2_000), Step::EndOutage],
        4 => vec![mixed(13, Act::Crash(1)), Step::Drain, Step::Probe, mixed(1, Act::Succeed)],
        5 if gives_up => vec![mixed(10, Act::Fail(u64::MAX))],
        6 => {
            // Every tenant postpones, apart from one whose jobs come last.
            let healthy = Work { count: 8, millis: 100, group: Some(scenario.groups), ..Work::default() };
            vec![
                Step::Send(Work { count: 14, act: Act::Postpone(2), ..Work::default() }),
                Step::Send(healthy),
            ]
        }
        _ => vec![mixed(5, Act::Fail(2))],
    }
}

/// Returns steps that begin and end with two instances.
fn draw_event(random: &mut Random) -> Vec<Step> {
    let mut steps = vec![Step::Sleep(random.below(1_200)), Step::AwaitCall];
    steps.extend(match random.below(7) {
        0 => vec![Step::Start, Step::Stop, Step::Start, Step::Stop],
        1 => vec![Step::Start, Step::Drain, Step::Probe, Step::Stop],
        2 => vec![Step::Pause, Step::Sleep(2_000), Step::Resume],
        3 => vec![Step::Kill, Step::Drain, Step::Start],
        4 => vec![Step::Freeze, Step::Drain, Step::Thaw],
        5 => vec![Step::Silence, Step::Drain, Step::Reconnect],
        _ => vec![Step::Reset(random.between(1, 4))],
    });
    steps
}
