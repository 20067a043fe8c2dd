//! Performs the steps of one scenario.

use std::collections::VecDeque;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use corriere::listener_container::HoldReason;
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::client::Client;
use super::history::{self, Event, Health, History, Outcome, Reader, Record, Status};
use super::network::{Network, ports_in};
use super::process::Process;
use super::scenario::{Scenario, Source, Step, Work};
use super::service::{self, HANG_FILE, OUTAGE_FILE, RELEASE_FILE};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time between the starts of instances that start together.
const START_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// More jobs than one instance has workers, so that some are left for the others.
const MAX_PROBES_AT_ONCE: u64 = 12;
/// A slow machine would otherwise fall ever further behind.
const MAX_UNFINISHED_PROBES: usize = 30;
/// The multiple of the patience after which a step gives up despite progress.
const MAX_EXTENSION: u32 = 3;

/// The run has given up waiting, and its history says for what.
pub(super) struct Stalled;

struct Instance {
    process: Process,
    network: Network,
}

pub(super) struct Run {
    scenario: Scenario,
    directory: PathBuf,
    /// The instances' connection factory and data source, with the servers' own addresses.
    connections: String,
    /// How long a step waits without progress.
    patience: Duration,
    steps: VecDeque<Step>,
    /// The victim is first.
    instances: Vec<Instance>,
    client: Client,
    reader: Reader,
    history: History,
}

impl Run {
    /// `factory` and `data_source` are lines of configuration.
    pub(super) async fn new(
        scenario: Scenario,
        directory: PathBuf,
        factory: &str,
        data_source: &str,
        patience: Duration,
    ) -> Self {
        fs::create_dir(&directory).unwrap();
        let reader = Reader::create(&directory);
        history::append(&directory, &Record::Note(format!("{scenario:?}")));
        Self {
            client: Client::start(&scenario, factory, &directory).await,
            connections: format!("{factory}\n{data_source}"),
            steps: scenario
                .steps
                .iter()
                .copied()
                .chain([Step::Drain])
                .collect(),
            instances: Vec::new(),
            history: History::default(),
            scenario,
            directory,
            patience,
            reader,
        }
    }

    /// Performs the steps before the next fault of the server, which all runs share. Stops the
    /// service after the last.
    pub(super) async fn advance(&mut self) -> Result<(), Stalled> {
        while !self.awaits_server_fault() {
            match self.steps.pop_front() {
                Some(step) => self.perform(step).await?,
                None if self.instances.is_empty() => break,
                None => self.stop_victim().await?,
            }
        }
        Ok(())
    }

    pub(super) fn awaits_server_fault(&self) -> bool {
        matches!(self.steps.front(), Some(Step::ServerFault(_)))
    }

    pub(super) async fn prepare_for_server_fault(&mut self) -> Result<(), Stalled> {
        let step = self.steps.pop_front().unwrap();
        self.perform(step).await
    }

    pub(super) async fn finish(mut self) -> (Scenario, History) {
        self.client.stop().await;
        self.reader.read_into(&mut self.history);
        (self.scenario, self.history)
    }

    async fn perform(&mut self, step: Step) -> Result<(), Stalled> {
        self.record(&Record::Note(format!("{step:?}")));
        match step {
            Step::Send(work) => {
                self.client
                    .submit(work, self.scenario.groups, Duration::ZERO);
                if self.instances.is_empty() {
                    self.wait_for("the sends", |run| run.client.has_sent_all())
                        .await?;
                }
            }
            Step::Sleep(millis) => sleep(Duration::from_millis(millis)).await,
            Step::BeginOutage => fs::write(self.directory.join(OUTAGE_FILE), "").unwrap(),
            Step::EndOutage => fs::remove_file(self.directory.join(OUTAGE_FILE)).unwrap(),
            Step::Release => fs::write(self.directory.join(RELEASE_FILE), "").unwrap(),
            Step::Start => self.start(1).await?,
            Step::StartTogether(count) => self.start(count).await?,
            Step::Stop => self.stop_victim().await?,
            Step::Kill => {
                self.hit_victim(Event::Kill);
                self.instances.remove(0);
            }
            Step::SpareVictim => self.instances.rotate_left(1),
            Step::Pause => self.pause().await?,
            Step::Resume => self.resume().await?,
            Step::Freeze => self
                .hit_victim(Event::Freeze)
                .process
                .signal(Signal::SIGSTOP),
            Step::Thaw => self
                .release_victim(Event::Freeze)
                .process
                .signal(Signal::SIGCONT),
            Step::Reset(count) => {
                for _ in 0..count {
                    self.hit_victim(Event::Reset)
                        .network
                        .reset_oldest_connection();
                    sleep(Duration::from_millis(700)).await;
                }
            }
            Step::Silence => {
                // An instance that is still starting is unhealthy anyway.
                self.wait_until_ready().await?;
                self.hit_victim(Event::Silence).network.set_silent(true);
                self.wait_until_unhealthy(&self.ids()[..1]).await?;
            }
            Step::Reconnect => self
                .release_victim(Event::Silence)
                .network
                .set_silent(false),
            Step::ServerFault(work) => {
                self.wait_until_ready().await?;
                self.client
                    .submit(work, self.scenario.groups, Duration::from_millis(200));
                sleep(Duration::from_secs(1)).await;
            }
            Step::AwaitCall => {
                self.wait_for("a call", |run| {
                    run.choose_victim(History::is_busy) || run.is_drained()
                })
                .await?;
            }
            Step::AwaitHang => {
                let marker = self.directory.join(HANG_FILE);
                self.wait_for("a call to hang", |run| {
                    marker.exists() && run.choose_victim(History::is_busy)
                })
                .await?;
                fs::remove_file(marker).unwrap();
            }
            Step::AwaitFailures(count) => {
                self.wait_for("the failures", |run| run.failures() >= count)
                    .await?;
            }
            Step::AwaitSuccesses(count) => {
                self.wait_for("the successes", |run| run.history.succeeded.len() >= count)
                    .await?;
            }
            Step::AwaitSends => {
                self.wait_for("the sends", |run| run.client.has_sent_all())
                    .await?;
            }
            Step::AwaitRun => {
                self.reader.read_into(&mut self.history);
                let earlier = self.history.runs.len();
                self.wait_for("a run of the recurring job", |run| {
                    run.history.runs.len() > earlier
                })
                .await?;
                self.choose_victim(|history, id| {
                    history.runs.last().is_some_and(|run| run.instance == id)
                });
            }
            Step::AwaitCancellation => {
                self.wait_for("the lost call to end", |run| !run.has_ordered_call())
                    .await?;
            }
            Step::AwaitHold(reason) => {
                let names_it = |history: &History, id| history.health_of(id).hold == Some(reason);
                self.wait_for("the hold", |run| run.choose_victim(names_it))
                    .await?;
            }
            Step::AwaitReadiness(status) => {
                self.wait_for_health("readiness", |it| it.readiness == status)
                    .await?;
            }
            Step::AwaitEmptyQueue => {
                self.wait_for("the jobs to begin", |run| run.is_queue_empty())
                    .await?;
            }
            Step::Drain => self.drain().await?,
            Step::Probe => self.probe().await?,
        }
        Ok(())
    }

    pub(super) fn record(&self, record: &Record) {
        history::append(&self.directory, record);
    }

    pub(super) fn ids(&self) -> Vec<u32> {
        self.instances
            .iter()
            .map(|instance| instance.process.id())
            .collect()
    }

    /// Adds `count` instances, and waits until they are up.
    async fn start(&mut self, count: usize) -> Result<(), Stalled> {
        self.start_instance();
        for _ in 1..count {
            sleep(START_INTERVAL).await;
            self.start_instance();
        }
        let have_started = |run: &mut Self| {
            let mut newest = run.ids().into_iter().rev().take(count);
            newest.all(|id| run.history.reports.contains_key(&id))
        };
        self.wait_for("the instances to start", have_started)
            .await?;

        // A topic drops the jobs that are sent before its subscription exists.
        if self.scenario.source != Source::Queue && self.history.jobs.is_empty() {
            self.wait_until_ready().await?;
        }
        Ok(())
    }

    fn start_instance(&mut self) {
        if !self.instances.is_empty() {
            self.record(&Record::Event {
                event: Event::Join,
                instance: None,
            });
        }
        let network = Network::start(&ports_in(&self.connections));
        let process = service::start(
            &self.scenario,
            &network.reroute(&self.connections),
            &self.directory,
        );
        self.instances.push(Instance { process, network });
    }

    /// Records that `event` is about to hit the victim, and returns the victim.
    fn hit_victim(&self, event: Event) -> &Instance {
        let victim = &self.instances[0];
        self.record(&Record::Event {
            event,
            instance: Some(victim.process.id()),
        });
        victim
    }

    /// Records that `event` is about to end, and returns the victim.
    fn release_victim(&self, event: Event) -> &Instance {
        let victim = &self.instances[0];
        self.record(&Record::EventEnded {
            event,
            instance: Some(victim.process.id()),
        });
        victim
    }

    async fn stop_victim(&mut self) -> Result<(), Stalled> {
        self.hit_victim(Event::Stop).process.order("stop");
        let mut victim = self.instances.remove(0);
        self.wait_for("a clean exit", |_| {
            victim
                .process
                .exit_status()
                .is_some_and(|status| status.success())
        })
        .await?;
        self.record(&Record::EventEnded {
            event: Event::Stop,
            instance: Some(victim.process.id()),
        });
        Ok(())
    }

    async fn pause(&mut self) -> Result<(), Stalled> {
        let victim = self.ids()[0];
        self.instances[0].process.order("pause");
        self.wait_for("the pause", |run| {
            run.history.is_paused(victim, run.history.latest)
        })
        .await
    }

    async fn resume(&mut self) -> Result<(), Stalled> {
        self.instances[0].process.order("resume");
        self.wait_for_health("the pause to end", |health| {
            health.hold != Some(HoldReason::Paused)
        })
        .await
    }

    /// Makes an instance that meets `condition` the victim. Returns whether there is one.
    fn choose_victim(&mut self, condition: impl Fn(&History, u32) -> bool) -> bool {
        let Some(index) = self
            .ids()
            .into_iter()
            .position(|id| condition(&self.history, id))
        else {
            return false;
        };
        self.instances.swap(0, index);
        true
    }

    fn has_ordered_call(&self) -> bool {
        let is_ordered = |job| self.scenario.keeps_queue_order || self.history.jobs[job].is_some();
        self.history
            .calls
            .iter()
            .any(|call| call.ended.is_none() && is_ordered(&call.jobs[0]))
    }

    fn failures(&self) -> usize {
        let outcomes = self.history.calls.iter().filter_map(history::Call::outcome);
        outcomes
            .filter(|outcome| !matches!(outcome, Outcome::Succeeded | Outcome::Interrupted))
            .count()
    }

    fn is_queue_empty(&self) -> bool {
        let is_running = |job| self.history.calls_of(job).any(|call| call.ended.is_none());
        self.history.jobs.len() as u64 == self.client.latest_job()
            && self.history.unfinished(false).into_iter().all(is_running)
    }

    fn is_drained(&self) -> bool {
        self.history.jobs.len() as u64 == self.client.latest_job()
            && self
                .history
                .unfinished(self.scenario.handler.has_output())
                .is_empty()
    }

    pub(super) async fn drain(&mut self) -> Result<(), Stalled> {
        self.wait_for("the jobs to finish", |run| run.is_drained())
            .await
    }

    async fn probe(&mut self) -> Result<(), Stalled> {
        // What an instance has prefetched earlier does not show that it can still receive.
        let latest_job = self.client.latest_job();
        let idle = |run: &Self| {
            let mut idle = run.ids();
            for call in run.history.calls.iter().filter(|call| call.has_succeeded()) {
                if call.jobs.iter().any(|job| *job > latest_job) {
                    idle.retain(|id| *id != call.instance);
                }
            }
            idle
        };
        let (mut count, mut next_round) = (0, Instant::now());
        let has_reached_all = |run: &mut Self| {
            if idle(run).is_empty() {
                return true;
            }
            let has_room = run.history.unfinished(false).len() < MAX_UNFINISHED_PROBES;
            if Instant::now() >= next_round && run.client.has_sent_all() && has_room {
                (count, next_round) = (
                    MAX_PROBES_AT_ONCE.min(count + 2),
                    Instant::now() + PROBE_INTERVAL,
                );
                // ActiveMQ gives ungrouped jobs to the consumer with the fewest groups, so half of
                // them have one.
                for groups in [0, run.scenario.groups] {
                    let work = Work {
                        count: count / 2,
                        millis: 60,
                        ..Work::default()
                    };
                    // The pause lets Kafka's producer move on to another partition.
                    run.client.submit(work, groups, Duration::from_millis(10));
                }
            }
            false
        };
        if !self.poll(has_reached_all).await {
            let idle = idle(self);
            return Err(self.give_up("each instance to handle a new job", idle));
        }
        self.wait_until_ready().await
    }

    async fn wait_until_ready(&mut self) -> Result<(), Stalled> {
        self.wait_for_health("readiness", |health| health.readiness != Status::Down)
            .await
    }

    /// Waits until the health of each instance meets `condition`.
    async fn wait_for_health(
        &mut self,
        awaited: &str,
        condition: impl Fn(Health) -> bool,
    ) -> Result<(), Stalled> {
        if self
            .poll_health(&self.ids(), |history, id| condition(history.health_of(id)))
            .await
        {
            return Ok(());
        }
        Err(self.give_up(awaited, Vec::new()))
    }

    /// Waits until instances that cannot reach the broker say so.
    pub(super) async fn wait_until_unhealthy(&mut self, ids: &[u32]) -> Result<(), Stalled> {
        let says_so = |history: &History, id| {
            let Health {
                readiness,
                listener,
                ..
            } = history.health_of(id);
            // A listener whose workers are all busy is not trying to receive.
            readiness == Status::Down && (listener != Status::Up || history.is_busy(id))
        };
        if self.poll_health(ids, says_so).await {
            return Ok(());
        }
        Err(self.give_up("health to show the silence", ids.to_vec()))
    }

    /// Returns whether new health reports of these instances met `condition` in time.
    async fn poll_health(
        &mut self,
        ids: &[u32],
        condition: impl Fn(&History, u32) -> bool,
    ) -> bool {
        self.reader.read_into(&mut self.history);
        let line = self.history.latest.line;
        let holds = |history: &History, id: u32| {
            history
                .reports_of(id)
                .last()
                .is_some_and(|report| report.at.line > line)
                && condition(history, id)
        };
        self.poll(|run| ids.iter().all(|id| holds(&run.history, *id)))
            .await
    }

    async fn wait_for(
        &mut self,
        awaited: &str,
        condition: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), Stalled> {
        if self.poll(condition).await {
            Ok(())
        } else {
            Err(self.give_up(awaited, Vec::new()))
        }
    }

    /// Returns whether `condition` came true in time. Meanwhile, replaces the instances that a job
    /// has crashed.
    async fn poll(&mut self, mut condition: impl FnMut(&mut Self) -> bool) -> bool {
        let (start, mut progressed_at) = (Instant::now(), Instant::now());
        while progressed_at.elapsed() < self.patience
            && start.elapsed() < self.patience * MAX_EXTENSION
        {
            let progress = self.history.progress();
            let exited = self
                .instances
                .iter_mut()
                .position(|it| it.process.exit_status().is_some());
            self.reader.read_into(&mut self.history);
            if self.history.progress() > progress {
                progressed_at = Instant::now();
            }
            if let Some(index) = exited {
                let id = self.instances.remove(index).process.id();
                if !self.history.was_killed(id) {
                    println!("{}: instance {id} has exited by itself", self.scenario.name);
                    return false;
                }
                self.start_instance();
            }
            if condition(self) {
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    fn give_up(&mut self, awaited: &str, idle: Vec<u32>) -> Stalled {
        self.record(&Record::Stalled {
            awaited: awaited.to_owned(),
            idle,
        });
        self.steps.clear();
        self.instances.clear();
        Stalled
    }
}
