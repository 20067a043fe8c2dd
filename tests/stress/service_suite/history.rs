//! What happened in a run. All processes append to one file, whose order is therefore the order of events.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

const FILE: &str = "history";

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
    Ended {
        instance: u32,
        call: u64,
        outcome: Outcome,
    },
    Output(u64),
    DeadLetter(u64),
    /// The rows that `Inbox` handlers have committed, in the order of their insertion.
    Effects(Vec<u64>),
    Health {
        instance: u32,
        health: Health,
    },
    /// An event is about to hit one instance, or all.
    Event {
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
    ServerFault,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Health {
    pub(super) is_ready: bool,
    pub(super) is_listener_up: bool,
}

/// Appends to the history in `directory`, with the milliseconds of a clock that all processes share.
pub(super) fn append(directory: &Path, record: &Record) {
    let millis = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC).unwrap()).as_millis();
    let line = serde_json::to_string(&(millis, record)).unwrap() + "\n";
    let mut file = File::options().create(true).append(true).open(directory.join(FILE)).unwrap();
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
        Self { file: BufReader::new(file), partial_line: String::new() }
    }

    pub(super) fn read_into(&mut self, history: &mut History) {
        while self.file.read_line(&mut self.partial_line).unwrap() > 0 && self.partial_line.ends_with('\n') {
            // A kill can tear a write, whose beginning then precedes the next record.
            let line = std::mem::take(&mut self.partial_line);
            let mut starts = line.match_indices('[').map(|(start, _)| &line[start..]);
            let (millis, record) = starts.find_map(|text| serde_json::from_str(text).ok()).unwrap();
            history.push(millis, record);
        }
    }
}

#[derive(Clone, Copy, Debug)]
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

    pub(super) fn has_ended_before(&self, line: usize) -> bool {
        self.ended.is_some_and(|(moment, _)| moment.line < line)
    }
}

#[derive(Debug)]
pub(super) struct Incident {
    pub(super) line: usize,
    pub(super) event: Event,
    /// `None` stands for all instances.
    pub(super) instance: Option<u32>,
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
    pub(super) lines: usize,
    /// The group of each job.
    pub(super) jobs: BTreeMap<u64, Option<u64>>,
    /// The milliseconds at which the client began to send each job.
    pub(super) sent_at: BTreeMap<u64, u64>,
    pub(super) resent: BTreeSet<u64>,
    /// In the order in which they began.
    pub(super) calls: Vec<Call>,
    succeeded: BTreeSet<u64>,
    pub(super) outputs: Vec<u64>,
    /// The line at which the client received each dead letter.
    pub(super) dead_letters: BTreeMap<u64, usize>,
    pub(super) effects: Option<Vec<u64>>,
    pub(super) health: BTreeMap<u32, Health>,
    pub(super) incidents: Vec<Incident>,
    pub(super) stall: Option<Stall>,
}

impl History {
    pub(super) fn push(&mut self, millis: u64, record: Record) {
        self.lines += 1;
        let now = Moment { line: self.lines, millis };
        match record {
            Record::Sending { job, group } => {
                self.jobs.insert(job, group);
                self.sent_at.insert(job, millis);
            }
            Record::Resending(job) => _ = self.resent.insert(job),
            Record::Began { instance, call, jobs } => {
                self.calls.push(Call { instance, number: call, jobs, began: now, ended: None });
                self.interrupt_if_killed(instance, now);
            }
            Record::Ended { instance, call, outcome } => {
                let call =
                    self.calls.iter_mut().rfind(|it| (it.instance, it.number) == (instance, call)).unwrap();
                call.ended = Some((now, outcome));
                if call.has_succeeded() {
                    self.succeeded.extend(&call.jobs);
                }
            }
            Record::Output(job) => self.outputs.push(job),
            Record::DeadLetter(job) => _ = self.dead_letters.entry(job).or_insert(now.line),
            Record::Effects(jobs) => self.effects = Some(jobs),
            Record::Health { instance, health } => _ = self.health.insert(instance, health),
            Record::Event { event, instance } => {
                self.incidents.push(Incident { line: now.line, event, instance });
                if let Some(instance) = instance {
                    self.interrupt_if_killed(instance, now);
                }
            }
            Record::Stalled { awaited, idle } => {
                let idle = idle.into_iter().map(|instance| (instance, self.health_of(instance))).collect();
                self.stall = Some(Stall { awaited, idle });
            }
            Record::Note(_) => {}
        }
    }

    /// Ends the calls that a killed instance will probably not end itself. It runs a little beyond the kill's record.
    fn interrupt_if_killed(&mut self, instance: u32, now: Moment) {
        if !self.was_killed(instance) {
            return;
        }
        for call in self.calls.iter_mut().filter(|call| call.instance == instance) {
            call.ended.get_or_insert((now, Outcome::Interrupted));
        }
    }

    /// Returns a number that grows as long as the run is only slow.
    pub(super) fn progress(&self) -> usize {
        self.jobs.len() + self.calls.len() + self.outputs.len() + self.incidents.len()
    }

    pub(super) fn was_killed(&self, instance: u32) -> bool {
        self.incidents.iter().any(|it| it.event == Event::Kill && it.instance == Some(instance))
    }

    pub(super) fn is_busy(&self, instance: u32) -> bool {
        self.calls.iter().any(|call| call.instance == instance && call.ended.is_none())
    }

    pub(super) fn health_of(&self, instance: u32) -> Health {
        self.health.get(&instance).copied().unwrap_or_default()
    }

    pub(super) fn calls_of(&self, job: u64) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(move |call| call.jobs.contains(&job))
    }

    /// Returns the jobs that have neither been dead-lettered nor succeeded, with their output if they need one.
    pub(super) fn unfinished(&self, needs_output: bool) -> Vec<u64> {
        let is_done =
            |job: &u64| if needs_output { self.outputs.contains(job) } else { self.succeeded.contains(job) };
        self.jobs
            .keys()
            .copied()
            .filter(|job| !is_done(job) && !self.dead_letters.contains_key(job))
            .collect()
    }
}
