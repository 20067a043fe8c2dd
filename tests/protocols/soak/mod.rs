//! The mixed soak: a load over every protocol against one `corriere` server or a cluster, with
//! users and TLS.
//!
//! Each [lane](lanes) has one producer and one consumer, and a [ledger] that checks them while they
//! run. The leader is killed with SIGKILL several times, and then left alone so that [`samples`]
//! can show a leak. A violation is printed at once, and fails the test only at the end.
//!
//! | Variable | Meaning | Default |
//! | --- | --- | --- |
//! | `CORRIERE_SOAK_SECONDS` | The length of the run | 15 |
//! | `CORRIERE_SOAK_MEMBERS` | The number of servers. More than one form a replicated cluster. | 1 |
//! | `CORRIERE_SOAK_RATE` | The messages per second that must arrive on average, including the outages | 0, with a light load |
//! | `CORRIERE_SOAK_SERVER` | The `corriere` program | The one that `cargo test --workspace` has built |
//! | `CORRIERE_SOAK_OUTPUT` | The directory for the samples, charts and logs, and for the broker's data | `target/tmp/soak` |
//! | `CORRIERE_SEED` | The seed for the clients' choices | 1 |

mod amqp;
mod http;
mod lanes;
mod ledger;
mod mqtt;
mod openwire;
mod relays;
mod samples;
mod server;
mod stomp;
mod xmpp;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, fs};

use corriere_tests::client_helpers::or_timeout;
use corriere_tests::random::{Random, env_u64};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use lanes::{LANES, Role, Route};
use ledger::Ledger;
use samples::Samples;
use server::{Endpoints, Server};

/// How long anything may take. Without a minimum rate, this is the only limit on time, so that the
/// test can share a busy machine.
const STALL_LIMIT: Duration = Duration::from_secs(300);
/// The share of the run that has kills. The last broker can warm up before the final third is
/// measured.
const SHARE_WITH_KILLS: f64 = 0.55;
/// The run has one kill for each such period, and at least one.
const SECONDS_PER_KILL: u64 = 300;
/// On a busy machine, the password checks of all clients at once would outlast their handshake
/// timeouts.
const CONCURRENT_LOGINS: usize = 4;
const MAXIMUM_PRINTED_VIOLATIONS: u64 = 1_000;

/// The state that all clients share.
struct Run {
    start: Instant,
    length: Duration,
    /// In messages per second.
    minimum_rate: u64,
    endpoints: Endpoints,
    logins: Semaphore,
    /// Incremented before each kill and after each start, so it is odd while the broker is down.
    epoch: AtomicU64,
    /// The ledger of each of [`LANES`].
    ledgers: Vec<Mutex<Ledger>>,
    violations: AtomicU64,
}

impl Run {
    fn log(&self, text: &str) {
        let seconds = self.start.elapsed().as_secs();
        println!("[{:02}:{:02}] {text}", seconds / 60, seconds % 60);
    }

    fn violation(&self, text: &str) {
        if self.violations.fetch_add(1, Ordering::SeqCst) < MAXIMUM_PRINTED_VIOLATIONS {
            self.log(&format!("VIOLATION: {text}"));
        }
    }

    fn sum(&self, count: fn(&Ledger) -> u64) -> u64 {
        self.ledgers
            .iter()
            .map(|ledger| count(&ledger.lock().unwrap()))
            .sum()
    }

    /// Reports the messages that have been missing for `limit`.
    fn audit(&self, limit: Duration) {
        for (lane, ledger) in LANES.iter().zip(&self.ledgers) {
            for violation in ledger.lock().unwrap().audit(Instant::now(), limit) {
                self.violation(&format!("{}: {violation}", lane.name));
            }
        }
    }

    /// Waits until `condition` holds for every lane, and reports the lanes for which it never does.
    async fn wait_for_lanes(&self, description: &str, condition: fn(&Ledger) -> bool) {
        let is_met = |ledger: &Mutex<Ledger>| condition(&ledger.lock().unwrap());
        let start = Instant::now();
        while !self.ledgers.iter().all(is_met) && start.elapsed() < STALL_LIMIT {
            sleep(Duration::from_millis(100)).await;
        }
        for (lane, ledger) in LANES.iter().zip(&self.ledgers) {
            if !is_met(ledger) {
                self.violation(&format!(
                    "{}: timed out waiting for {description}",
                    lane.name
                ));
            }
        }
    }

    fn check_rate(&self) {
        let (processed, elapsed) = (
            self.sum(|ledger| ledger.counts.processed),
            self.start.elapsed(),
        );
        let rate = (processed as f64 / elapsed.as_secs_f64()) as u64;
        self.log(&format!(
            "{processed} messages arrived in {elapsed:.0?}, which is {rate} a second"
        ));
        if rate < self.minimum_rate {
            self.violation(&format!(
                "the rate is below {} messages a second",
                self.minimum_rate
            ));
        }
    }

    async fn restart(&self, server: &mut Server, member: usize) {
        self.epoch.fetch_add(1, Ordering::SeqCst);
        let start = Instant::now();
        server.restart(member).await;
        for ledger in &self.ledgers {
            ledger.lock().unwrap().note_restart();
        }
        self.epoch.fetch_add(1, Ordering::SeqCst);
        self.log(&format!(
            "killed member {member}, and the service was back after {:.1?}",
            start.elapsed()
        ));
    }
}

fn output_directory() -> PathBuf {
    let default = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("soak");
    let output = env::var_os("CORRIERE_SOAK_OUTPUT").map_or(default, PathBuf::from);
    fs::create_dir_all(&output).unwrap();
    output.canonicalize().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Java and the server; run `cargo xtask soak --only-mixed`"]
async fn mixed_load_loses_nothing_and_leaks_nothing() {
    let length = Duration::from_secs(env_u64("CORRIERE_SOAK_SECONDS").unwrap_or(15));
    let (seed, output) = (env_u64("CORRIERE_SEED").unwrap_or(1), output_directory());
    println!(
        "running for {length:?} with CORRIERE_SEED={seed}, writing to {}",
        output.display()
    );
    let members = env_u64("CORRIERE_SOAK_MEMBERS").unwrap_or(1) as usize;
    let endpoints = Endpoints::choose(members);
    let mut server = Server::start(&output, &endpoints).await;
    let _java = relays::start_java(&output, &endpoints);
    let application = relays::start_saga(server.scratch_directory(), &endpoints).await;
    let run = Arc::new(Run {
        start: Instant::now(),
        length,
        minimum_rate: env_u64("CORRIERE_SOAK_RATE").unwrap_or(0),
        endpoints,
        logins: Semaphore::new(CONCURRENT_LOGINS),
        epoch: AtomicU64::new(0),
        ledgers: LANES
            .iter()
            .map(|lane| {
                Mutex::new(Ledger::new(
                    lane.name,
                    lane.parts(),
                    lane.route == Route::Transacted,
                ))
            })
            .collect(),
        violations: AtomicU64::new(0),
    });
    let (mut producers, mut consumers, mut random) =
        (JoinSet::new(), JoinSet::new(), Random::new(seed));
    for index in 0..LANES.len() {
        producers.spawn(lanes::run_client(
            run.clone(),
            index,
            Role::Producer,
            random.fork(),
        ));
        consumers.spawn(lanes::run_client(
            run.clone(),
            index,
            Role::Consumer,
            random.fork(),
        ));
    }
    run.wait_for_lanes("the first message", Ledger::has_progressed)
        .await;

    let samples = supervise(&run, &mut server, Samples::create(&output, members)).await;
    run.check_rate();

    run.wait_for_lanes(
        "a message that was sent after the last kill",
        Ledger::has_progressed,
    )
    .await;
    producers.shutdown().await;
    run.wait_for_lanes("the last messages", |ledger| ledger.missing() == 0)
        .await;
    consumers.shutdown().await;
    run.audit(Duration::ZERO);
    for (lane, ledger) in LANES.iter().zip(&run.ledgers) {
        run.log(&format!(
            "{}: {:?}",
            lane.name,
            ledger.lock().unwrap().counts
        ));
    }
    samples.check_growth(&run);
    samples.draw(&output).unwrap();
    or_timeout(application.stop()).await;
    let violations = run.violations.load(Ordering::SeqCst);
    assert_eq!(
        violations,
        0,
        "see the violations above, and the logs and data in {}",
        output.display()
    );
    server.remove();
}

/// Kills the leader, audits the ledgers and takes samples for the length of the run.
async fn supervise(run: &Run, server: &mut Server, mut samples: Samples) -> Samples {
    let planned_kills = (run.length.as_secs() / SECONDS_PER_KILL).max(1) as u32;
    let kill_interval = run.length.mul_f64(SHARE_WITH_KILLS) / planned_kills;
    let (start, mut kills, mut minutes) = (Instant::now(), 0, 0);
    while start.elapsed() < run.length || kills < planned_kills {
        sleep(Duration::from_secs(1)).await;
        if server.find_new_leader() {
            run.violation(&format!(
                "member {} took over without a kill",
                server.leader()
            ));
        }
        if let Some((member, status)) = server.find_exited() {
            run.violation(&format!("member {member} exited by itself with {status}"));
            run.restart(server, member).await;
        } else if kills < planned_kills && start.elapsed() >= kill_interval * (kills + 1) {
            kills += 1;
            samples.note_kill(start.elapsed());
            let leader = server.leader();
            run.restart(server, leader).await;
        }
        run.audit(STALL_LIMIT);
        samples.take(start.elapsed(), run, server);
        if start.elapsed().as_secs() / 60 > minutes {
            minutes = start.elapsed().as_secs() / 60;
            let violations = run.violations.load(Ordering::SeqCst);
            run.log(&format!(
                "{}, kills {kills}, violations {violations}",
                samples.describe_latest()
            ));
        }
    }
    samples
}
