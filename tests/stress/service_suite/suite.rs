//! Runs scenarios side by side on one deployment, and judges their histories.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::time::Duration;

use corriere_tests::databases::Database;
use corriere_tests::random::env_u64;
use futures_util::future::join_all;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::checker::{self, Rule};
use super::deployment::{Deployment, Fault, start_database};
use super::history::{Event, History, Record};
use super::promises::Exception;
use super::run::{Run, Stalled};
use super::scenario::{Broker, Handler, Scenario, Source};
use super::seeds;
use super::service::EFFECTS_TABLE;

const SIDE_BY_SIDE: usize = 12;
/// Only a service that hangs or has lost a message makes a step wait this long.
const PATIENCE_SECONDS: u64 = 120;
/// The patience with a scenario that is known to hang.
const SHORT_PATIENCE_SECONDS: u64 = 40;

pub(super) async fn run_short(deployment: &mut dyn Deployment) {
    let mut scenarios = Scenario::fixed();
    scenarios.retain(|scenario| !scenario.is_long);
    if deployment.broker() != Broker::Postgres {
        scenarios.retain(|scenario| scenario.is_essential || !scenario.runs_on(Broker::Postgres));
    }
    Box::pin(run(deployment, scenarios)).await;
}

pub(super) async fn run_long(deployment: &mut dyn Deployment) {
    let first = env_u64("CORRIERE_SEED").unwrap_or(1);
    let mut scenarios = Scenario::fixed();
    for offset in 0..env_u64("CORRIERE_SEEDS").unwrap_or(10) {
        let seed = first.wrapping_add(offset);
        scenarios.extend([
            seeds::draw(seed, deployment.broker(), deployment.faults().len()),
            seeds::draw_ordered(seed),
        ]);
    }
    Box::pin(run(deployment, scenarios)).await;
}

async fn run(deployment: &mut dyn Deployment, mut scenarios: Vec<Scenario>) {
    let (broker, names) = (
        deployment.broker(),
        env::var("CORRIERE_SCENARIO").unwrap_or_default(),
    );
    scenarios.retain(|scenario| names.split(',').any(|name| scenario.name.starts_with(name)));
    scenarios.retain(|scenario| scenario.runs_on(broker));
    assert!(
        !scenarios.is_empty(),
        "CORRIERE_SCENARIO matches no scenario that runs on {broker:?}"
    );

    // Every connection of every instance passes through this process.
    let (_, most_files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    _ = setrlimit(Resource::RLIMIT_NOFILE, most_files, most_files);

    let directory = tempfile::Builder::new()
        .prefix(&format!("service-{broker:?}-"))
        .tempdir()
        .unwrap()
        .keep();
    println!("the histories and logs are in {}", directory.display());
    let mut suite = Suite {
        deployment,
        spare_database: LazyCell::new(start_database),
        directory,
        failed: Vec::new(),
    };
    for scenarios in scenarios.chunks(SIDE_BY_SIDE) {
        suite.run_side_by_side(scenarios).await;
    }
    assert!(
        suite.failed.is_empty(),
        "these scenarios failed on {broker:?}: {:?}",
        suite.failed
    );
    std::fs::remove_dir_all(&suite.directory).unwrap();
}

struct Suite<'a> {
    deployment: &'a mut dyn Deployment,
    /// The server for inboxes, if the deployment has none.
    spare_database: LazyCell<Database>,
    directory: PathBuf,
    failed: Vec<String>,
}

impl Suite<'_> {
    async fn run_side_by_side(&mut self, scenarios: &[Scenario]) {
        let mut runs = Vec::new();
        for scenario in scenarios {
            runs.push(self.prepare(scenario.clone()).await);
        }
        for &fault in self.deployment.faults().iter().cycle() {
            // A run that stalls has recorded that, and has no further steps.
            join_all(runs.iter_mut().map(Run::advance)).await;
            let finished = runs.extract_if(.., |run| !run.awaits_server_fault());
            for (scenario, history) in join_all(finished.map(Run::finish)).await {
                self.judge(&scenario, history);
            }
            if runs.is_empty() {
                return;
            }
            self.inject(fault, &mut runs).await;
        }
    }

    fn database(&self) -> &Database {
        self.deployment
            .database()
            .unwrap_or_else(|| &self.spare_database)
    }

    async fn prepare(&self, mut scenario: Scenario) -> Run {
        let broker = self.deployment.broker();
        if !broker.has_groups() {
            scenario.groups = 0;
        }
        if broker == Broker::ActiveMq && scenario.source == Source::Topic {
            scenario.source = Source::VirtualTopic;
        }
        if broker == Broker::Artemis {
            // Its stock configuration gives OpenWire clients neither shared subscriptions nor
            // virtual topics.
            scenario.source = Source::Queue;
            scenario.shares_dead_letter_queue = true;
        }
        if scenario.stores_retries && matches!(broker, Broker::ActiveMq | Broker::Artemis) {
            // Without it, only the broker would know where a stored retry belongs after its last
            // attempt.
            scenario.settings.push(format!(
                "dead_letter_queue = '{}'",
                scenario.dead_letter_queue()
            ));
        }
        let url = self.deployment.prepare(&scenario);
        let mut factory = format!("connection_factories.default.url = '{url}'\n");
        if broker == Broker::Kafka {
            factory += "listener_containers.default.consumer_group = '{destination}.workers'";
        }
        let data_source = if scenario.needs_data_source() {
            self.prepare_data_source(&scenario, &url)
        } else {
            String::new()
        };

        let hangs = |known: &Exception| {
            known.covers(broker, &scenario) && known.rules.contains(&Rule::Progress)
        };
        let seconds = if Exception::known_failures().iter().any(hangs) {
            SHORT_PATIENCE_SECONDS
        } else {
            PATIENCE_SECONDS
        };
        let patience = Duration::from_secs(env_u64("CORRIERE_PATIENCE").unwrap_or(seconds));
        let directory = self.directory.join(&scenario.name);
        Run::new(scenario, directory, &factory, &data_source, patience).await
    }

    /// Creates the table of effects, and returns the configuration of its data source.
    fn prepare_data_source(&self, scenario: &Scenario, broker_url: &str) -> String {
        let name = &scenario.name;
        let url = match self.deployment.database() {
            Some(_) => broker_url.split('?').next().unwrap().to_owned(),
            None => self.spare_database.create(name),
        };
        self.database()
            .execute(name, &format!("SET ROLE corriere; {EFFECTS_TABLE}"));
        // Each instance reaches the broker under another address.
        format!("data_sources.db = {{ url = '{url}', broker_id = 'suite' }}")
    }

    async fn inject(&mut self, fault: Fault, runs: &mut [Run]) {
        println!("injecting {fault:?}");
        let event = if matches!(fault, Fault::Failover) {
            Event::Failover
        } else {
            Event::ServerFault
        };
        join_all(runs.iter_mut().map(Run::prepare_for_server_fault)).await;
        for run in &*runs {
            run.record(&Record::Event {
                event,
                instance: None,
            });
        }

        self.deployment.begin(fault);
        join_all(runs.iter_mut().map(|run| endure(run, fault))).await;
        self.deployment.end(fault);
        for run in runs {
            run.record(&Record::EventEnded {
                event,
                instance: None,
            });
        }
    }

    fn judge(&mut self, scenario: &Scenario, mut history: History) {
        let broker = self.deployment.broker();
        let name = &scenario.name;
        if scenario.handler == Handler::Inbox {
            let rows = self
                .database()
                .execute(name, "SELECT job FROM effects ORDER BY id");
            let effects = rows.lines().map(|job| job.parse().unwrap()).collect();
            history.push(history.latest.millis, Record::Effects(effects));
        }

        let mut known_failures = Exception::known_failures();
        known_failures.retain(|known| known.covers(broker, scenario));
        let mut findings = BTreeMap::<_, Vec<_>>::new();
        for violation in checker::check(broker, scenario, &history) {
            let verdict = if violation.is_excused {
                Verdict::NotPromised
            } else if known_failures
                .iter()
                .any(|known| known.describes(&violation))
            {
                Verdict::KnownFailure
            } else {
                Verdict::Failure
            };
            findings
                .entry((verdict, violation.rule))
                .or_default()
                .push(violation);
        }

        println!(
            "{broker:?} {name}: {} jobs, {} calls",
            history.jobs.len(),
            history.calls.len()
        );
        for ((verdict, rule), violations) in &findings {
            let first = &violations[0];
            let events = Vec::from_iter(
                first
                    .touches
                    .iter()
                    .map(|touch| (touch.event, touch.exposure)),
            );
            println!(
                "    {verdict:?}: {rule:?}, {} times; {}, after {events:?}",
                violations.len(),
                first.description
            );
        }

        if findings
            .keys()
            .any(|(verdict, _)| *verdict == Verdict::Failure)
        {
            self.failed.push(name.clone());
        }
    }
}

/// Waits for what the service must do while the fault lasts.
async fn endure(run: &mut Run, fault: Fault) -> Result<(), Stalled> {
    match fault {
        Fault::Restart => Ok(()),
        Fault::KillNode | Fault::FreezeNode => run.drain().await,
        Fault::Silence | Fault::Failover => run.wait_until_unhealthy(&run.ids()).await,
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Failure,
    KnownFailure,
    NotPromised,
}
