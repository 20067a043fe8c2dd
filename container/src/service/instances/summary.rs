//! The summary that an instance publishes for the other instances.
//!
//! Different releases run side by side, so every new field needs a default.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use corriere_core::Timestamp;
use serde::{Deserialize, Serialize};

use super::actions::ActionSummary;
use crate::internal::{ListenerContainerInspectionInternals, ListenerContainerInternals};
use crate::listener_container::{ContainerState, Hold, ListenerContainer};

const MAX_RUNNING_MESSAGES: usize = 100;
const MAX_ERRORS: usize = 6;
const RATE_WINDOW: Duration = Duration::from_secs(5);

/// A running process of the service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Instance {
    /// An id that changes with each start.
    pub id: String,
    /// The host's name and the process id.
    pub name: String,
    /// The value of `application.version`.
    pub version: Option<String>,
    /// Whether this instance is the process that has requested the list of instances.
    #[serde(skip)]
    pub is_current: bool,
    /// The instance's listeners, including the stopped ones.
    pub listeners: Vec<ListenerSummary>,
    #[serde(default)]
    pub(in crate::service) actions: Vec<ActionSummary>,
}

/// The state and the statistics of a listener in one instance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListenerSummary {
    /// The listener's id.
    pub id: String,
    /// The listener's destination, such as `queue://orders`.
    pub destination: String,
    /// The name under which the listener's pause and shared limits are stored. Listeners with the
    /// same key count as the same listener across instances, even if their ids differ.
    key: String,
    /// The owner name under which the listener's retries are stored in the data source.
    pub(super) retry_owner: Option<String>,
    /// The listener's state in this instance.
    pub state: ContainerState,
    /// The reason why the listener is not processing messages normally, if there is a problem.
    pub problem: Option<String>,
    /// Whether the listener takes messages as fast as its handlers and its limits allow.
    ///
    /// This is `false` while the listener is paused, disconnected or behind an open circuit
    /// breaker.
    #[serde(default)]
    pub is_receiving: bool,
    /// The reason why the listener is not starting more messages, such as a pause or a rate limit.
    ///
    /// A pause is reported even if the listener is stopped in this instance.
    #[serde(default)]
    pub hold: Option<Hold>,
    /// The number of workers.
    pub workers: usize,
    /// The number of workers that have a message.
    pub busy: usize,
    /// The number of messages that have succeeded since the instance started.
    pub handled: u64,
    /// The number of attempts that have failed since the instance started.
    pub failed: u64,
    /// The successes per second, over the last few seconds.
    pub handled_per_s: f64,
    /// The failures per second, over the last few seconds.
    pub failed_per_s: f64,
    /// The median and the 99th percentile of the time to handle and settle a message, over the
    /// latest 512 samples.
    #[serde(default)]
    pub latency: Option<[Duration; 2]>,
    /// The number of failed messages that wait for their retries in this instance's memory.
    #[serde(default)]
    pub waiting_retries: u64,
    /// The messages whose handlers are running. The list is limited to the 100 messages that have
    /// been running longest.
    pub running: Vec<RunningMessage>,
    /// The latest six failures, newest first.
    pub errors: Vec<RecentError>,
}

/// A message whose handler is running.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RunningMessage {
    /// The id of the message (its `JMSMessageID` header).
    pub id: Option<String>,
    /// The message group.
    pub group: Option<String>,
    /// The delivery count, starting at 1.
    pub attempt: u32,
    /// How long the handler had run when the summary was made.
    pub elapsed: Duration,
}

/// A failed call of a handler.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecentError {
    /// The time of the failure.
    pub at: Timestamp,
    /// The id of the message (its `JMSMessageID` header).
    pub message_id: Option<String>,
    /// The delivery count, starting at 1.
    pub attempt: u32,
    /// The beginning of the error, with its causes.
    pub error: String,
}

impl Instance {
    /// Returns this instance's counterpart of `container`, which is the listener that consumes the
    /// same messages.
    #[must_use]
    pub fn listener(&self, container: &ListenerContainer) -> Option<&ListenerSummary> {
        self.listeners.iter().find(|it| it.key == key_of(container))
    }
}

fn key_of(container: &ListenerContainer) -> &str {
    container
        .settings()
        .controls
        .as_ref()
        .map_or(container.listener().id, |controls| &controls.key)
}

/// Creates the summaries of listeners. It remembers their recent counters in order to compute
/// rates.
#[derive(Debug, Default)]
pub(super) struct Summarizer(HashMap<&'static str, VecDeque<Sample>>);

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    handled: u64,
    failed: u64,
}

impl Summarizer {
    pub(super) fn summarize(
        &mut self,
        container: &ListenerContainer,
        waiting_retries: u64,
    ) -> ListenerSummary {
        let id = container.listener().id;
        let status = container.status();

        let samples = self.0.entry(id).or_default();
        samples.push_back(Sample {
            at: Instant::now(),
            handled: status.handled,
            failed: status.failed,
        });
        while samples
            .get(1)
            .is_some_and(|sample| sample.at.elapsed() > RATE_WINDOW)
        {
            samples.pop_front();
        }
        let oldest = samples[0];
        let seconds = oldest.at.elapsed().as_secs_f64().max(1.0);

        let errors = container.recent_failures().into_iter().take(MAX_ERRORS);
        ListenerSummary {
            id: id.to_owned(),
            destination: container.settings().destination.to_string(),
            key: key_of(container).to_owned(),
            retry_owner: container.stored_retries().map(|(_, owner)| owner),
            state: status.state,
            problem: status.problem(),
            is_receiving: status.is_receiving(),
            hold: status.hold.or_else(|| container.service_pause()),
            workers: status.workers,
            busy: status.busy,
            handled: status.handled,
            failed: status.failed,
            handled_per_s: status.handled.saturating_sub(oldest.handled) as f64 / seconds,
            failed_per_s: status.failed.saturating_sub(oldest.failed) as f64 / seconds,
            latency: container.measure().percentiles(None),
            waiting_retries,
            running: running_messages(container),
            errors: errors
                .map(|it| RecentError {
                    at: it.at,
                    message_id: it.message_id,
                    attempt: it.attempt,
                    error: it.error,
                })
                .collect(),
        }
    }
}

fn running_messages(container: &ListenerContainer) -> Vec<RunningMessage> {
    let mut running = Vec::new();
    for message in container
        .worker_activities()
        .into_iter()
        .filter_map(|worker| worker.message)
    {
        let group = message.group.as_deref().map(str::to_owned);
        running.push(RunningMessage {
            id: message.id,
            group,
            attempt: message.attempt,
            elapsed: message.elapsed,
        });
    }

    running.sort_by_key(|message| std::cmp::Reverse(message.elapsed));
    running.truncate(MAX_RUNNING_MESSAGES);
    running
}
