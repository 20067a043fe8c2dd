//! Simulates several instances that share a table of leases, and injects random faults.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::*;

const LENGTH: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(100);
const INSTANCES: usize = 3;
const SEEDS: u64 = 100;

#[derive(Clone, Copy, PartialEq)]
enum Network {
    Healthy,
    /// The SQL statements of all instances are delayed, as they are when a connection pooler has no
    /// free connection.
    Queueing,
    /// The SQL statements of all instances are lost.
    Silent,
    /// The SQL statements of the instance with this index are lost.
    Without(usize),
    /// The renewals of the instance with this index take effect, but their answers are delayed.
    AnsweringLate(usize),
}

struct Row {
    length: Duration,
    /// The time of the latest renewal. All times in a row are in milliseconds, and come from the
    /// database's clock.
    renewed_at: i64,
    missed_at: Option<i64>,
    has_ended: bool,
}

/// The answer to a renewal that has taken effect.
struct Answer {
    /// When the instance sent the renewal.
    sent_at: Instant,
    arrives_at: Instant,
    others: Vec<LeaseRow<usize>>,
}

struct Process {
    row: usize,
    lease_monitor: LeaseMonitor<usize>,
    next_attempt: Instant,
    /// When the instance sent the oldest renewal that is still on its way to the database.
    in_flight: Option<Instant>,
    /// The answers that are on their way back. They arrive even if a fault begins in the meantime.
    answers: Vec<Answer>,
}

impl Process {
    fn receive_answers(&mut self, now: Instant) {
        for answer in self.answers.extract_if(.., |it| it.arrives_at <= now) {
            self.lease_monitor
                .on_renewed(answer.sent_at, now, answer.others);
            self.next_attempt = answer.sent_at + renewal_interval(LENGTH);
        }
    }
}

struct World {
    seed: u64,
    draws: u64,
    now: Instant,
    database_time: i64,
    /// The length of the leases that begin from now on. It can exceed `LENGTH`, because the lease
    /// of a recurring job is longer than the lease of the instance that runs the job.
    length: Duration,
    rows: Vec<Row>,
    processes: Vec<Process>,
}

impl World {
    fn new(seed: u64) -> Self {
        Self::with_length(seed, LENGTH)
    }

    fn with_length(seed: u64, length: Duration) -> Self {
        let now = Instant::now();
        let mut world = Self {
            seed,
            draws: 0,
            now,
            database_time: 0,
            length,
            rows: Vec::new(),
            processes: Vec::new(),
        };
        for _ in 0..INSTANCES {
            let process = world.start_process();
            world.processes.push(process);
            let head_start = world.time_below(2 * LENGTH);
            world.run(Network::Healthy, head_start);
        }
        world
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.draws += 1;
        BuildHasherDefault::<DefaultHasher>::default().hash_one((self.seed, self.draws)) % limit
    }

    fn time_below(&mut self, limit: Duration) -> Duration {
        Duration::from_millis(self.below(limit.as_millis() as u64))
    }

    fn start_process(&mut self) -> Process {
        self.rows.push(Row {
            length: self.length,
            renewed_at: self.database_time,
            missed_at: None,
            has_ended: false,
        });
        let lease_monitor = LeaseMonitor::new(LENGTH, self.now);
        Process {
            row: self.rows.len() - 1,
            lease_monitor,
            next_attempt: self.now,
            in_flight: None,
            answers: Vec::new(),
        }
    }

    fn run(&mut self, network: Network, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            self.database_time += TICK.as_millis() as i64;
            for index in 0..self.processes.len() {
                self.step(index, network);
            }
            for process in &self.processes {
                let row = &self.rows[process.row];
                let renewal = Renewal {
                    length: row.length,
                    ..process.lease_monitor.own()
                };
                if row.has_ended {
                    assert!(
                        renewal.is_in_doubt(self.now),
                        "seed {}: work starts without a lease",
                        self.seed
                    );
                    assert!(
                        self.now >= renewal.expiring_from(),
                        "seed {}: two runs of a job overlap",
                        self.seed
                    );
                }
            }
        }
    }

    fn step(&mut self, index: usize, network: Network) {
        let now = self.now;
        let is_slow = self.below(4) == 0;
        let process = &mut self.processes[index];
        if now >= process.next_attempt {
            process.in_flight.get_or_insert(now);
            process.next_attempt = now + patience(LENGTH);
        }
        if network == Network::Silent || network == Network::Without(index) {
            process.in_flight = None;
        } else if network != Network::Queueing && !is_slow {
            // `poll` ends the lapsed leases of other instances. A real instance polls and renews on
            // separate connections, so its poll can reach the database before its renewal does.
            self.poll(index);
            let delay = if network == Network::AnsweringLate(index) {
                self.time_below(2 * LENGTH)
            } else {
                self.time_below(2 * TICK)
            };
            self.renew(index, delay);
        }

        self.processes[index].receive_answers(now);
    }

    fn renew(&mut self, index: usize, answer_delay: Duration) {
        let process = &mut self.processes[index];
        let Some(sent_at) = process.in_flight.take() else {
            return;
        };
        let own = &mut self.rows[process.row];
        if own.has_ended {
            self.processes[index] = self.start_process();
            return;
        }

        own.renewed_at = self.database_time;
        own.missed_at = None;
        let mut others = Vec::new();
        for (id, row) in self
            .rows
            .iter_mut()
            .enumerate()
            .filter(|(id, row)| *id != process.row && !row.has_ended)
        {
            if row.renewed_at + (row.length.as_millis() as i64) < self.database_time {
                row.missed_at.get_or_insert(self.database_time);
            }
            let missed_for = row
                .missed_at
                .map_or(0, |time| (self.database_time - time).max(0).unsigned_abs());
            let missed_for = Duration::from_millis(missed_for);
            others.push(LeaseRow {
                id,
                version: row.renewed_at,
                length: row.length,
                missed_for,
            });
        }
        process.answers.push(Answer {
            sent_at,
            arrives_at: self.now + answer_delay,
            others,
        });
    }

    fn poll(&mut self, index: usize) {
        for lapsed in self.processes[index].lease_monitor.lapsed(self.now) {
            let row = &mut self.rows[lapsed.id];
            row.has_ended |= row.renewed_at == lapsed.version;
        }
    }

    fn ended_rows(&self) -> Vec<usize> {
        (0..self.rows.len())
            .filter(|row| self.rows[*row].has_ended)
            .collect()
    }
}

#[test]
fn outages_a_full_pooler_and_short_partitions_evict_nobody() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..10 {
            let (network, limit) = match world.below(3) {
                0 => (Network::Queueing, 10 * LENGTH),
                1 => (Network::Silent, 10 * LENGTH),
                _ => (
                    Network::Without(world.below(INSTANCES as u64) as usize),
                    LENGTH / 2,
                ),
            };
            let fault = world.time_below(limit);
            let calm = world.time_below(2 * LENGTH);
            world.run(network, fault);
            world.run(Network::Healthy, max_gap(LENGTH) + calm);
            assert!(world.ended_rows().is_empty(), "seed {seed}");
            assert!(
                world
                    .processes
                    .iter()
                    .all(|it| !it.lease_monitor.own().is_in_doubt(world.now)),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn only_the_instance_that_stays_away_after_an_outage_is_evicted() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let outage = world.time_below(3 * LENGTH);
        let victim = world.below(INSTANCES as u64) as usize;
        world.run(Network::Silent, outage);
        world.run(Network::Without(victim), LENGTH * 3 / 2);
        assert_eq!(world.ended_rows(), [victim], "seed {seed}");
        world.run(Network::Healthy, 2 * LENGTH);
        assert_eq!(world.ended_rows(), [victim], "seed {seed}");
    }
}

/// The other instances count from the renewal itself, however late its answer arrives.
/// [`World::run`] checks that the holder has stopped its work when they end the lease.
#[test]
fn late_answer_does_not_let_the_holder_work_beyond_its_lease() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let victim = world.below(INSTANCES as u64) as usize;
        let fault = world.time_below(2 * LENGTH);
        world.run(Network::AnsweringLate(victim), fault);
        assert!(world.ended_rows().is_empty(), "seed {seed}");

        world.run(Network::Without(victim), 2 * LENGTH);
        assert_eq!(world.ended_rows(), [victim], "seed {seed}");
    }
}

#[test]
fn instances_that_never_live_for_a_whole_lease_still_take_over() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let end = world.now + (MAX_MISSED_LEASES + 2) * LENGTH;
        while world.now < end {
            world.processes = (0..INSTANCES).map(|_| world.start_process()).collect();
            let life = world.time_below(LENGTH / 2);
            world.run(Network::Healthy, life);
        }
        assert!(world.ended_rows().starts_with(&[0, 1, 2]), "seed {seed}");
    }
}

/// When the database's clock jumps, live instances keep their leases, and a dead instance still
/// loses its lease.
#[test]
fn steps_of_the_database_clock_evict_nobody_and_protect_no_dead_instance() {
    const HOUR_MILLIS: u64 = 3_600_000;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let victim = world.below(INSTANCES as u64) as usize;
        for _ in 0..10 {
            world.database_time += world.below(2 * HOUR_MILLIS) as i64 - HOUR_MILLIS as i64;
            let partition = world.time_below(LENGTH / 2);
            world.run(Network::Without(victim), partition);
            world.run(Network::Healthy, LENGTH);
            assert!(world.ended_rows().is_empty(), "seed {seed}");
        }
        world.database_time -= HOUR_MILLIS as i64;
        world.run(Network::Without(victim), LENGTH * 3 / 2);
        assert_eq!(world.ended_rows(), [victim], "seed {seed}");
    }
}

#[test]
fn long_lease_of_a_job_ends_only_after_its_run_has_been_cancelled() {
    const JOB_LENGTH: Duration = Duration::from_secs(60);
    for seed in 0..SEEDS {
        let mut world = World::with_length(seed, JOB_LENGTH);
        let victim = world.below(INSTANCES as u64) as usize;
        world.run(Network::Without(victim), JOB_LENGTH * 3 / 4);
        world.run(Network::Healthy, LENGTH);
        assert!(world.ended_rows().is_empty(), "seed {seed}");
        world.run(Network::Without(victim), JOB_LENGTH + LENGTH / 2);
        assert_eq!(world.ended_rows(), [victim], "seed {seed}");
    }
}
