//! What happened in a run. All processes append to one file, whose order is therefore the order of
//! events.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use corriere::listener_container::HoldReason;
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

const FILE: &str = "history";
/// The time that a new instance may need to join its consumer group, as on a busy Kafka.
const MAX_JOIN_MILLIS: u64 = 45_000;

/// One line of the file. An instance is a process id, and a job is its id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// The client sends this job until it is confirmed.
    Sending {
        job: u64,
        group: Option<u64>,
    },
    /// A send has failed, so the broker may have the job twice.
    Resending(u64),
    Began {
        instance: u32,
        call: u64,
        jobs: Vec<u64>,
    },
    /// The recurring job has begun a call for the occurrence at these milliseconds since 1970.
    BeganRun {
        instance: u32,
        call: u64,
        occurrence: u64,
    },
    Ended {
        instance: u32,
        call: u64,
        outcome: Outcome,
    },
    Output {
        job: u64,
        /// The key by which an `Inbox` would recognise a copy of this output.
        key: Option<String>,
    },
    DeadLetter(u64),
    /// The rows that `Inbox` handlers have committed, in the order of their insertion.
    Effects(Vec<u64>),
    /// Each instance reports its health once a second.
    Health {
        instance: u32,
        health: Health,
    },
    /// An event is about to hit one instance, or all. A pause is recorded when it is confirmed.
    Event {
        event: Event,
        instance: Option<u32>,
    },
    /// The latest such event is over. Without this record, a pause goes on, and another event has
    /// lasted no time.
    EventEnded {
        event: Event,
        instance: Option<u32>,
    },
    /// The run has given up waiting. `idle` has the instances that it knows to do nothing.
    Stalled {
        awaited: String,
        idle: Vec<u32>,
    },
    /// A remark for the person who reads the file.
    Note(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Succeeded,
    Failed,
    FailedInOutage,
    Postponed,
    /// The call has asked its listener to wait for these milliseconds.
    RateLimited(u64),
    /// The call was cancelled, or has lost its process or its database connection.
    Interrupted,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Event {
    Join,
    Stop,
    Pause,
    Kill,
    Freeze,
    Reset,
    Silence,
    /// A server has restarted, or a node of a cluster has failed. PostgreSQL restarts cleanly.
    ServerFault,
    /// A database has gone silent, and a replica has replaced it.
    Failover,
}

impl Event {
    pub(super) fn is_fault(self) -> bool {
        !matches!(self, Self::Join | Self::Stop | Self::Pause)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Health {
    /// The readiness of the whole instance.
    pub(super) readiness: Status,
    /// The listener's component of the readiness.
    pub(super) listener: Status,
    pub(super) hold: Option<HoldReason>,
}

/// From the best to the worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Status {
    Up,
    Degraded,
    #[default]
    Down,
}

/// What an instance has said about itself at one moment.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) instance: u32,
    pub(super) at: Moment,
    pub(super) health: Health,
}

/// Appends to the history in `directory`, with the milliseconds of a clock that all processes
/// share.
pub(super) fn append(directory: &Path, record: &Record) {
    let millis = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap()).as_millis();
    let line = serde_json::to_string(&(millis, record)).unwrap() + "\n";
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(directory.join(FILE))
        .unwrap();
    file.write_all(line.as_bytes()).unwrap();
}

/// Follows the file as it grows.
pub(super) struct Reader {
    file: BufReader<File>,
    partial_line: String,
}

impl Reader {
    pub(super) fn create(directory: &Path) -> Self {
        let file = File::create_new(directory.join(FILE)).unwrap();
        Self {
            file: BufReader::new(file),
            partial_line: String::new(),
        }
    }

    pub(super) fn read_into(&mut self, history: &mut History) {
        while self.file.read_line(&mut self.partial_line).unwrap() > 0
            && self.partial_line.ends_with('\n')
        {
            // A kill can tear a write, whose beginning then precedes the next record.
            let line = std::mem::take(&mut self.partial_line);
            let mut starts = line.match_indices('[').map(|(start, _)| &line[start..]);
            let (millis, record) = starts
                .find_map(|text| serde_json::from_str(text).ok())
                .unwrap();
            history.push(millis, record);
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Moment {
    pub(super) line: usize,
    pub(super) millis: u64,
}

/// One call of a handler.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) instance: u32,
    number: u64,
    pub(super) jobs: Vec<u64>,
    pub(super) began: Moment,
    pub(super) ended: Option<(Moment, Outcome)>,
}

impl Call {
    pub(super) fn outcome(&self) -> Option<Outcome> {
        self.ended.map(|(_, outcome)| outcome)
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.outcome() == Some(Outcome::Succeeded)
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(
            self.outcome(),
            Some(Outcome::Failed | Outcome::FailedInOutage)
        )
    }

    /// Returns whether the call has failed for one job. The failure of a larger batch is no job's
    /// own.
    pub(super) fn has_failed_alone(&self) -> bool {
        self.has_failed() && self.jobs.len() == 1
    }

    pub(super) fn ended_millis_or(&self, default: u64) -> u64 {
        self.ended.map_or(default, |(moment, _)| moment.millis)
    }

    pub(super) fn is_running_at(&self, at: Moment) -> bool {
        self.began.line < at.line && !self.has_ended_before(at.line)
    }

    pub(super) fn has_ended_before(&self, line: usize) -> bool {
        self.ended.is_some_and(|(moment, _)| moment.line < line)
    }
}

#[derive(Debug)]
pub(super) struct Incident {
    pub(super) began: Moment,
    pub(super) ended_millis: u64,
    pub(super) ended_line: Option<usize>,
    pub(super) event: Event,
    /// `None` stands for all instances.
    pub(super) instance: Option<u32>,
}

impl Incident {
    pub(super) fn is_open_at(&self, at: Moment) -> bool {
        self.began.line <= at.line && self.ended_line.is_none_or(|line| at.line < line)
    }

    pub(super) fn hits(&self, instance: u32) -> bool {
        self.instance.is_none_or(|it| it == instance)
    }
}

#[derive(Debug)]
pub(super) struct Stall {
    pub(super) awaited: String,
    /// The instances that did nothing, with the health that they reported meanwhile.
    pub(super) idle: Vec<(u32, Health)>,
}

/// The records, arranged for questions.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The moment of the last record.
    pub(super) latest: Moment,
    /// The group of each job.
    pub(super) jobs: BTreeMap<u64, Option<u64>>,
    /// The milliseconds at which the client began to send each job.
    pub(super) sent_at: BTreeMap<u64, u64>,
    /// A job appears here once for each failed send.
    resent: Vec<u64>,
    /// In the order in which they began.
    pub(super) calls: Vec<Call>,
    /// The positions in `calls` of each job's calls.
    calls_by_job: BTreeMap<u64, Vec<usize>>,
    /// The calls of the recurring job. Each has its occurrence as its only job.
    pub(super) runs: Vec<Call>,
    pub(super) succeeded: BTreeSet<u64>,
    pub(super) outputs: Vec<(u64, Moment)>,
    /// The key of each output of a job.
    pub(super) output_keys: BTreeMap<u64, Vec<Option<String>>>,
    /// When the client received the dead letters of each job.
    pub(super) dead_letters: BTreeMap<u64, Vec<Moment>>,
    pub(super) effects: Option<Vec<u64>>,
    /// The reports of each instance, the oldest first.
    pub(super) reports: BTreeMap<u32, Vec<Report>>,
    /// The milliseconds of each instance's first call, or those from which it should have been able
    /// to make one.
    pub(super) started_at: BTreeMap<u32, u64>,
    pub(super) incidents: Vec<Incident>,
    pub(super) stall: Option<Stall>,
}

impl History {
    pub(super) fn push(&mut self, millis: u64, record: Record) {
        let now = Moment {
            line: self.latest.line + 1,
            millis,
        };
        self.latest = now;
        self.note_sign_of_life(&record, millis);
        match record {
            Record::Sending { job, group } => {
                self.jobs.insert(job, group);
                self.sent_at.insert(job, millis);
            }
            Record::Resending(job) => self.resent.push(job),
            Record::Began {
                instance,
                call,
                jobs,
            } => {
                for &job in &jobs {
                    self.calls_by_job
                        .entry(job)
                        .or_default()
                        .push(self.calls.len());
                }
                self.calls.push(Call {
                    instance,
                    number: call,
                    jobs,
                    began: now,
                    ended: None,
                });
                self.interrupt_if_killed(instance, now);
            }
            Record::BeganRun {
                instance,
                call,
                occurrence,
            } => {
                self.runs.push(Call {
                    instance,
                    number: call,
                    jobs: vec![occurrence],
                    began: now,
                    ended: None,
                });
                self.interrupt_if_killed(instance, now);
            }
            Record::Ended {
                instance,
                call,
                outcome,
            } => {
                let is_it = |it: &&mut Call| (it.instance, it.number) == (instance, call);
                if let Some(run) = self.runs.iter_mut().rfind(is_it) {
                    run.ended = Some((now, outcome));
                    return;
                }
                let call = self.calls.iter_mut().rfind(is_it).unwrap();
                call.ended = Some((now, outcome));
                if call.has_succeeded() {
                    self.succeeded.extend(&call.jobs);
                }
            }
            Record::Output { job, key } => {
                self.outputs.push((job, now));
                self.output_keys.entry(job).or_default().push(key);
            }
            Record::DeadLetter(job) => self.dead_letters.entry(job).or_default().push(now),
            Record::Effects(jobs) => self.effects = Some(jobs),
            Record::Health { instance, health } => {
                self.reports.entry(instance).or_default().push(Report {
                    instance,
                    at: now,
                    health,
                });
            }
            Record::Event { event, instance } => {
                self.incidents.push(Incident {
                    began: now,
                    ended_millis: millis,
                    ended_line: None,
                    event,
                    instance,
                });
                if let Some(instance) = instance {
                    self.interrupt_if_killed(instance, now);
                }
            }
            Record::EventEnded { event, instance } => {
                let incident = self
                    .incidents
                    .iter_mut()
                    .rfind(|it| (it.event, it.instance) == (event, instance));
                let incident = incident.unwrap();
                incident.ended_millis = millis;
                incident.ended_line = Some(now.line);
            }
            Record::Stalled { awaited, idle } => {
                let idle = idle
                    .into_iter()
                    .map(|instance| (instance, self.health_of(instance)))
                    .collect();
                self.stall = Some(Stall { awaited, idle });
            }
            Record::Note(_) => {}
        }
    }

    fn note_sign_of_life(&mut self, record: &Record, millis: u64) {
        let (instance, millis) = match *record {
            Record::Began { instance, .. } | Record::BeganRun { instance, .. } => {
                (instance, millis)
            }
            Record::Health { instance, .. } => (instance, millis + MAX_JOIN_MILLIS),
            _ => return,
        };
        let started_at = self.started_at.entry(instance).or_insert(millis);
        *started_at = millis.min(*started_at);
    }

    /// Ends the calls that a killed instance will probably not end itself. It runs a little beyond
    /// the kill's record.
    fn interrupt_if_killed(&mut self, instance: u32, now: Moment) {
        if !self.was_killed(instance) {
            return;
        }
        for call in self
            .calls
            .iter_mut()
            .chain(&mut self.runs)
            .filter(|call| call.instance == instance)
        {
            call.ended.get_or_insert((now, Outcome::Interrupted));
        }
    }

    /// Returns a number that grows as long as the run is only slow.
    pub(super) fn progress(&self) -> usize {
        self.jobs.len() + self.calls.len() + self.outputs.len() + self.incidents.len()
    }

    pub(super) fn was_killed(&self, instance: u32) -> bool {
        self.incidents
            .iter()
            .any(|it| it.event == Event::Kill && it.instance == Some(instance))
    }

    pub(super) fn is_busy(&self, instance: u32) -> bool {
        self.calls
            .iter()
            .any(|call| call.instance == instance && call.ended.is_none())
    }

    pub(super) fn health_of(&self, instance: u32) -> Health {
        self.reports_of(instance)
            .last()
            .map_or_default(|report| report.health)
    }

    pub(super) fn reports_of(&self, instance: u32) -> &[Report] {
        self.reports.get(&instance).map_or(&[], Vec::as_slice)
    }

    pub(super) fn events_on(&self, instance: u32, event: Event) -> impl Iterator<Item = &Incident> {
        self.incidents
            .iter()
            .filter(move |it| it.event == event && it.hits(instance))
    }

    pub(super) fn is_paused(&self, instance: u32, at: Moment) -> bool {
        self.events_on(instance, Event::Pause)
            .any(|pause| pause.is_open_at(at))
    }

    /// Returns the milliseconds in which `call` holds back its listener, if it was rate limited.
    /// Resuming the listener ends that hold.
    pub(super) fn rate_limit_of(&self, call: &Call) -> Option<Range<u64>> {
        let (ended, Outcome::RateLimited(delay)) = call.ended? else {
            return None;
        };
        let pauses = self.events_on(call.instance, Event::Pause);
        let resumes = pauses
            .filter(|it| it.ended_line > Some(ended.line))
            .map(|it| it.ended_millis);
        Some(ended.millis..resumes.fold(ended.millis + delay, u64::min))
    }

    /// Returns the latest time up to `millis` at which a call began or ended.
    pub(super) fn latest_activity(&self, millis: u64) -> u64 {
        let times = self
            .calls
            .iter()
            .flat_map(|call| [call.began.millis, call.ended_millis_or(0)]);
        times.filter(|time| *time <= millis).max().unwrap_or(0)
    }

    pub(super) fn dead_lettered_at(&self, job: u64) -> Option<Moment> {
        self.dead_letters.get(&job).map(|letters| letters[0])
    }

    pub(super) fn calls_on(&self, instance: u32) -> impl Iterator<Item = &Call> {
        self.calls
            .iter()
            .filter(move |call| call.instance == instance)
    }

    pub(super) fn calls_of(&self, job: u64) -> impl Iterator<Item = &Call> {
        self.calls_by_job
            .get(&job)
            .into_iter()
            .flatten()
            .map(|index| &self.calls[*index])
    }

    pub(super) fn successes_of(&self, job: u64) -> usize {
        self.calls_of(job)
            .filter(|call| call.has_succeeded())
            .count()
    }

    pub(super) fn outputs_of(&self, job: u64) -> impl Iterator<Item = Moment> {
        self.outputs
            .iter()
            .filter(move |(it, _)| *it == job)
            .map(|(_, at)| *at)
    }

    /// Returns how often the broker may have received the job.
    pub(super) fn copies_of(&self, job: u64) -> usize {
        1 + self.resent.iter().filter(|it| **it == job).count()
    }

    /// Returns the moment of the job's first success or its dead letter, or else the end of the
    /// history.
    pub(super) fn done_at(&self, job: u64) -> Moment {
        let successes = self
            .calls_of(job)
            .filter(|call| call.has_succeeded())
            .filter_map(|call| call.ended);
        let ends = successes
            .map(|(at, _)| at)
            .chain(self.dead_lettered_at(job));
        ends.min_by_key(|at| at.line).unwrap_or(self.latest)
    }

    /// Returns the jobs that have neither been dead-lettered nor succeeded, with their output if
    /// they need one.
    pub(super) fn unfinished(&self, needs_output: bool) -> Vec<u64> {
        let is_done = |job: &u64| {
            if needs_output {
                self.outputs_of(*job).next().is_some()
            } else {
                self.succeeded.contains(job)
            }
        };
        self.jobs
            .keys()
            .copied()
            .filter(|job| !is_done(job) && !self.dead_letters.contains_key(job))
            .collect()
    }
}
