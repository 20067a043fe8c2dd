//! Records what happens, and works out from the guide what must follow.
//!
//! Every time is the simulated time since the scenario began.

use std::fmt;
use std::time::Duration;

use corriere::listener_container::HoldReason;
use corriere::prelude::secs;

use super::rules::{self, Verdict};
use super::scenario::{BREAKER_FAILURES, BREAKER_OPEN_FOR, Outcome, Script, Settings};

/// How long nothing must have happened before the service is at rest.
const REST: Duration = Duration::from_secs(5);
const CHECK_INTERVAL_SECONDS: u64 = 3;
/// How long a listener may take to react to the end of a wait. It may have to reconnect, take over
/// a prefetched message and gather a batch.
pub(super) const REACTION_TIME: Duration = Duration::from_secs(4);
const MAX_RATE_LIMITED_HOLD: Duration = Duration::from_mins(5);
/// How long a call waits for an exhausted pool, and how long its message then waits.
const POOL_TIMEOUT: Duration = Duration::from_secs(13);
pub(super) const BACK_PRESSURE_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Model {
    pub(super) settings: Settings,
    pub(super) now: Duration,
    pub(super) instances: Vec<Instance>,
    pub(super) messages: Vec<Message>,
    pub(super) calls: Vec<Call>,
    /// Whether two instances have ever run at the same time.
    pub(super) has_competed: bool,
    /// The first rule that a call has broken.
    pub(super) verdict: Verdict,
    pub(super) history: Vec<String>,
    pub(super) last_event_at: Duration,
    pool_exhausted_until: Duration,
}

#[derive(Default)]
pub(super) struct Instance {
    pub(super) is_stopped: bool,
    pub(super) paused_at: Option<Duration>,
    /// The end of the instance's only outage.
    pub(super) reconnects_at: Option<Duration>,
    pub(super) rate_limited_until: Duration,
    pub(super) holds_without_success: u32,
    /// The time at which the `rate_limit` allows the next message.
    pub(super) next_slot: Duration,
    /// The end of the breaker's latest period, until a success closes the circuit.
    pub(super) breaker_open_until: Option<Duration>,
    consecutive_failures: u32,
    /// The first and the latest call that ended with back pressure, with no other outcome since.
    pub(super) back_pressure: Option<(Duration, Duration)>,
}

pub(super) struct Message {
    pub(super) script: Script,
    pub(super) is_finished: bool,
    /// The latest time at which the message's delay ends.
    pub(super) due_at: Duration,
    /// Whether a postponement has allowed later messages to pass.
    pub(super) may_be_passed: bool,
    /// The retries of this message for which a worker had to wait.
    pub(super) blocking_retries: Vec<BlockingRetry>,
    calls: usize,
    failures: u32,
}

pub(super) struct BlockingRetry {
    pub(super) instance: usize,
    pub(super) reason: HoldReason,
    pub(super) failed_at: Duration,
    pub(super) due_at: Duration,
    /// Whether the worker certainly waits until `due_at`.
    pub(super) is_certain: bool,
}

pub(super) struct Call {
    pub(super) instance: usize,
    pub(super) messages: Vec<usize>,
    pub(super) started_at: Duration,
    planned_end: Duration,
    pub(super) is_running: bool,
    /// Whether the connection was lost during the call, so that the broker took the messages back.
    pub(super) is_lost: bool,
}

impl Model {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            now: Duration::ZERO,
            instances: Vec::new(),
            messages: Vec::new(),
            calls: Vec::new(),
            has_competed: false,
            verdict: Ok(()),
            history: Vec::new(),
            last_event_at: Duration::ZERO,
            pool_exhausted_until: Duration::ZERO,
        }
    }

    pub(super) fn record(&mut self, event: fmt::Arguments<'_>) {
        self.last_event_at = self.now;
        self.history
            .push(format!("{:8.3} {event}", self.now.as_secs_f64()));
    }

    pub(super) fn running_calls(&self) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(|call| call.is_running)
    }

    /// Returns whether the service is at rest, and this is the first second of a check interval.
    pub(super) fn is_check_due(&self) -> bool {
        let rested = self.now.checked_sub(self.last_event_at + REST);
        rested.is_some_and(|rested| rested.as_secs().is_multiple_of(CHECK_INTERVAL_SECONDS))
    }

    pub(super) fn has_call_event_now(&self) -> bool {
        self.calls
            .iter()
            .any(|call| call.started_at == self.now || call.planned_end == self.now)
    }

    pub(super) fn has_work_to_do(&self) -> bool {
        self.messages.iter().any(|message| !message.is_finished)
            && self
                .instances
                .iter()
                .any(|it| !it.is_stopped && it.paused_at.is_none())
    }

    /// Returns the id of the new instance.
    pub(super) fn on_started(&mut self) -> usize {
        let id = self.instances.len();
        self.record(format_args!("instance {id} starts"));
        self.has_competed |= self.instances.iter().any(|it| !it.is_stopped);
        self.instances.push(Instance::default());
        id
    }

    pub(super) fn on_stopped(&mut self, id: usize) {
        self.record(format_args!("instance {id} has stopped"));
        self.instances[id].is_stopped = true;
    }

    pub(super) fn on_paused(&mut self, id: usize) {
        self.record(format_args!("instance {id} is paused"));
        self.instances[id].paused_at = Some(self.now);
    }

    pub(super) fn on_resumed(&mut self, id: usize) {
        self.record(format_args!("instance {id} is resumed"));
        let instance = &mut self.instances[id];
        instance.paused_at = None;
        instance.rate_limited_until = Duration::ZERO;
        instance.holds_without_success = 0;
    }

    pub(super) fn on_disconnected(&mut self, id: usize, duration: Duration) {
        self.record(format_args!(
            "instance {id} is disconnected for {duration:?}"
        ));
        self.instances[id].reconnects_at = Some(self.now + duration);
        for call in self
            .calls
            .iter_mut()
            .filter(|call| call.is_running && call.instance == id)
        {
            call.is_lost = true;
            // The broker cannot tell a lost connection from a crash, which may count as a failure.
            for &message in &call.messages {
                self.messages[message].failures += 1;
            }
        }
    }

    pub(super) fn on_pool_exhausted(&mut self, duration: Duration) {
        self.record(format_args!("the pool is exhausted for {duration:?}"));
        self.pool_exhausted_until = self.now + duration;
    }

    /// Returns the id of the new message.
    pub(super) fn on_sent(&mut self, script: Script) -> usize {
        let id = self.messages.len();
        self.record(format_args!(
            "message {id} is sent with the group {:?}",
            script.group
        ));
        self.messages.push(Message {
            script,
            is_finished: false,
            due_at: self.now,
            may_be_passed: false,
            blocking_retries: Vec::new(),
            calls: 0,
            failures: 0,
        });
        id
    }

    pub(super) fn on_dead_letter(&mut self, id: usize) {
        self.record(format_args!("message {id} is a dead letter"));
        let message = &mut self.messages[id];
        message.is_finished = true;
        message
            .blocking_retries
            .retain(|retry| retry.failed_at < self.now);
    }

    /// Returns the id of the call, how long it must take, and how it must end.
    pub(super) fn on_call_started(
        &mut self,
        instance: usize,
        messages: Vec<usize>,
    ) -> (usize, Duration, Outcome) {
        self.record(format_args!("instance {instance} starts {messages:?}"));
        if self.verdict.is_ok() {
            self.verdict = rules::check_start(self, instance, &messages);
        }
        if let Some(interval) = self.settings.rate_interval {
            self.instances[instance].next_slot = self.now + interval * messages.len() as u32;
        }

        // A batch follows the script of its last message.
        let message = &mut self.messages[*messages.last().unwrap()];
        let (duration, outcome) = if self.now < self.pool_exhausted_until {
            (POOL_TIMEOUT, Outcome::BackPressure)
        } else {
            let outcome = message.script.outcomes.get(message.calls).copied();
            message.calls += 1;
            // An open breaker would postpone a job that always times out for ever.
            let duration = if message.calls > 5 {
                Duration::ZERO
            } else {
                message.script.duration
            };
            (duration, outcome.unwrap_or(Outcome::Success))
        };
        self.calls.push(Call {
            instance,
            messages,
            started_at: self.now,
            planned_end: self.now + duration.min(self.settings.timeout.unwrap_or(Duration::MAX)),
            is_running: true,
            is_lost: false,
        });
        (self.calls.len() - 1, duration, outcome)
    }

    /// `outcome` is `None` if the call was cancelled.
    pub(super) fn on_call_ended(&mut self, id: usize, outcome: Option<Outcome>) {
        self.calls[id].is_running = false;
        let Call {
            instance,
            is_lost,
            planned_end,
            ..
        } = self.calls[id];
        let messages = self.calls[id].messages.clone();
        let mut outcome = match outcome {
            Some(outcome) => outcome,
            // The listener's `timeout` has ended the call.
            None if self.now >= planned_end => Outcome::Error,
            None => return self.record(format_args!("instance {instance} cancels {messages:?}")),
        };
        self.record(format_args!(
            "instance {instance} ends {messages:?} with {outcome:?}"
        ));

        let is_alone = messages.len() == 1;
        let state = &mut self.instances[instance];
        state.update_rate_limited(outcome, self.now);
        if !is_lost {
            state.update_back_pressure(outcome, self.now);
        }
        let is_trial =
            self.settings.has_breaker && state.update_breaker(outcome, is_alone, self.now);
        if is_trial {
            outcome = Outcome::Postpone(10 * BREAKER_OPEN_FOR);
        }

        // A failed batch is split and tried again at once.
        let is_split = !is_alone
            && !matches!(
                outcome,
                Outcome::Success | Outcome::Postpone(_) | Outcome::RateLimited(_)
            );
        if !is_lost && !is_split {
            for message in messages {
                self.settle(message, instance, outcome, is_alone && !is_trial);
            }
        }
    }

    /// Applies "Choosing the outcome" and "What waits for a retry" in `errors.md`.
    fn settle(&mut self, id: usize, instance: usize, outcome: Outcome, is_certain: bool) {
        let settings = self.settings;
        let message = &mut self.messages[id];
        let is_grouped = message.script.group.is_some();
        let failure_blocks =
            !is_grouped && (settings.keeps_queue_order() || settings.non_blocking == Some(false));
        let postponement_blocks =
            failure_blocks && (settings.is_exclusive || settings.non_blocking == Some(false));

        let (delay, blocks) = match outcome {
            Outcome::Success | Outcome::Discard => {
                message.is_finished = true;
                return;
            }
            Outcome::DeadLetter => return,
            // The message waits only for the listener's hold.
            Outcome::RateLimited(_) if !is_grouped && settings.keeps_queue_order() => return,
            Outcome::Postpone(delay) | Outcome::RateLimited(delay) => {
                message.may_be_passed |= !is_grouped && !postponement_blocks;
                (delay, postponement_blocks)
            }
            Outcome::RetryAfter(delay) => {
                message.failures += 1;
                (delay, failure_blocks)
            }
            Outcome::Error | Outcome::Panic => {
                let default = if failure_blocks {
                    secs(1)
                } else {
                    secs(3_u64.pow(message.failures))
                };
                message.failures += 1;
                (settings.retry_delay.unwrap_or(default), failure_blocks)
            }
            Outcome::BackPressure => (BACK_PRESSURE_DELAY, true),
        };

        message.due_at = self.now + delay;
        if blocks {
            let reason = match outcome {
                Outcome::BackPressure => HoldReason::BackPressure,
                _ => HoldReason::BlockingRetry,
            };
            // Of several workers, the one that has failed may have closed its consumer.
            let is_certain = is_certain && settings.max_workers == 1;
            let due_at = message.due_at;
            message.blocking_retries.push(BlockingRetry {
                instance,
                reason,
                failed_at: self.now,
                due_at,
                is_certain,
            });
        }
    }
}

impl Instance {
    /// Applies "When every message must wait" in `errors.md`.
    fn update_rate_limited(&mut self, outcome: Outcome, now: Duration) {
        let is_held = now < self.rate_limited_until;
        match outcome {
            Outcome::RateLimited(delay) => {
                self.holds_without_success += u32::from(!is_held);
                self.rate_limited_until = self
                    .rate_limited_until
                    .max(now + delay.min(MAX_RATE_LIMITED_HOLD));
            }
            Outcome::Success | Outcome::DeadLetter | Outcome::Discard => {
                self.holds_without_success = u32::from(is_held);
            }
            _ => {}
        }
    }

    fn update_back_pressure(&mut self, outcome: Outcome, now: Duration) {
        self.back_pressure = match self.back_pressure {
            _ if outcome != Outcome::BackPressure => None,
            Some((first, _)) => Some((first, now)),
            None => Some((now, now)),
        };
    }

    /// Applies "Circuit breaker" in `middleware.md`. Returns whether the call has failed a trial.
    fn update_breaker(&mut self, outcome: Outcome, is_alone: bool, now: Duration) -> bool {
        let is_open = self.breaker_open_until.is_some_and(|until| now < until);
        match outcome {
            Outcome::Success if !is_open => {
                self.breaker_open_until = None;
                self.consecutive_failures = 0;
                false
            }
            Outcome::Error | Outcome::Panic | Outcome::RetryAfter(_) if is_alone => {
                self.consecutive_failures += 1;
                if self.consecutive_failures >= BREAKER_FAILURES && !is_open {
                    self.breaker_open_until = Some(now + BREAKER_OPEN_FOR);
                }
                self.consecutive_failures > BREAKER_FAILURES
            }
            _ => false,
        }
    }
}
