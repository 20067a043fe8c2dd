//! Runs several instances against a model of `queue_clients`, through random faults.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use super::*;

const LENGTH: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_millis(100);
const INSTANCES: usize = 3;
const SEEDS: u64 = 100;

#[derive(Clone, Copy, PartialEq)]
enum Network {
    Healthy,
    /// The statements of all instances wait, as in a full pooler.
    Queueing,
    /// The statements of all instances are lost.
    Silent,
    /// The statements of one instance are lost.
    Without(usize),
}

struct Row {
    renewed_at: Instant,
    missed_at: Option<Instant>,
    has_ended: bool,
}

struct Process {
    row: usize,
    lease: Lease,
    next_attempt: Instant,
    /// When the oldest renewal was sent that will still arrive.
    in_flight: Option<Instant>,
}

struct World {
    seed: u64,
    draws: u64,
    now: Instant,
    rows: Vec<Row>,
    processes: Vec<Process>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self { seed, draws: 0, now: Instant::now(), rows: Vec::new(), processes: Vec::new() };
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
        self.rows.push(Row { renewed_at: self.now, missed_at: None, has_ended: false });
        let lease = Lease::new(LENGTH, self.now);
        Process { row: self.rows.len() - 1, lease, next_attempt: self.now, in_flight: None }
    }

    fn run(&mut self, network: Network, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            for index in 0..self.processes.len() {
                self.step(index, network);
            }
            for process in &self.processes {
                let is_safe = !self.rows[process.row].has_ended || process.lease.is_in_doubt(self.now);
                assert!(is_safe, "seed {}: an instance starts work without a lease", self.seed);
            }
        }
    }

    fn step(&mut self, index: usize, network: Network) {
        let (now, is_slow) = (self.now, self.below(4) == 0);
        let process = &mut self.processes[index];
        if now >= process.next_attempt {
            process.in_flight.get_or_insert(now);
            process.next_attempt = now + patience(LENGTH);
        }
        if network == Network::Silent || network == Network::Without(index) {
            process.in_flight = None;
        } else if network != Network::Queueing && !is_slow {
            // The poll has another connection, so it can be the first to get through.
            self.poll(index);
            self.renew(index);
        }
    }

    fn renew(&mut self, index: usize) {
        let process = &mut self.processes[index];
        let Some(sent_at) = process.in_flight.take() else { return };
        let row = &mut self.rows[process.row];
        if row.has_ended {
            self.processes[index] = self.start_process();
            return;
        }
        (row.renewed_at, row.missed_at) = (self.now, None);
        process.lease.on_renewed(sent_at, self.now);
        process.next_attempt = sent_at + renewal_interval(LENGTH);
    }

    fn poll(&mut self, index: usize) {
        for row in self.rows.iter_mut().filter(|row| row.renewed_at + LENGTH < self.now) {
            let missed_for = self.now - *row.missed_at.get_or_insert(self.now);
            row.has_ended |=
                self.processes[index].lease.may_end(Lapse { length: LENGTH, missed_for }, self.now);
        }
    }

    fn ended_rows(&self) -> Vec<usize> {
        (0..self.rows.len()).filter(|row| self.rows[*row].has_ended).collect()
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
                _ => (Network::Without(world.below(INSTANCES as u64) as usize), LENGTH / 2),
            };
            let (fault, calm) = (world.time_below(limit), world.time_below(2 * LENGTH));
            world.run(network, fault);
            world.run(Network::Healthy, max_gap(LENGTH) + calm);
            assert!(world.ended_rows().is_empty(), "seed {seed}");
            assert!(world.processes.iter().all(|it| !it.lease.is_in_doubt(world.now)), "seed {seed}");
        }
    }
}

#[test]
fn only_the_instance_that_stays_away_after_an_outage_is_evicted() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        let (outage, victim) = (world.time_below(3 * LENGTH), world.below(INSTANCES as u64) as usize);
        world.run(Network::Silent, outage);
        world.run(Network::Without(victim), LENGTH * 3 / 2);
        assert_eq!(world.ended_rows(), [victim], "seed {seed}");
        world.run(Network::Healthy, 2 * LENGTH);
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
