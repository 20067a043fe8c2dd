//! The service under test. Its handlers do what each job says, and record their calls.
//!
//! The instances of a run share their working directory.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use corriere::listener_container::ListenerContainer;
use corriere::observability::{self, HealthStatus};
use corriere::prelude::*;
use corriere::sql::sqlx::{self, Postgres};
use nix::sys::signal::{Signal, raise};
use tokio::time::sleep;

use super::history::{self, Event, Health, Outcome, Record, Status};
use super::process::{Process, enter_child};
use super::scenario::{Act, Handler, Job, POSTPONEMENT_MILLIS, Policy, Scenario};

/// While this file exists, every call fails.
pub(super) const OUTAGE_FILE: &str = "outage";
/// When this file exists, the calls of [`Act::Hold`] end, and those of [`Act::Throttle`] succeed.
pub(super) const RELEASE_FILE: &str = "release";
/// A call creates this file when it begins to hang.
pub(super) const HANG_FILE: &str = "hangs";
pub(super) const EFFECTS_TABLE: &str = "CREATE TABLE effects (id serial, job bigint)";

/// Starts an instance. `connections` configures its connection factory and its data source.
pub(super) fn start(scenario: &Scenario, connections: &str, directory: &Path) -> Process {
    let listener = match scenario.handler {
        Handler::Plain => handle_job::DEF.id,
        Handler::Batch => handle_batch::DEF.id,
        Handler::Forward => forward_job::DEF.id,
        Handler::Inbox => store_job::DEF.id,
    };

    // On a busy machine, the default timeout would make readiness flap.
    let mut lines = vec![
        connections.to_owned(),
        "management.health_timeout = '6s'".to_owned(),
    ];
    if scenario.policy == Policy::Patient {
        lines.push("listener_containers.default.redelivery = 'patient'".to_owned());
    }

    lines.push("listener_containers.default.enabled = false".to_owned());
    if scenario.has_recurring_job {
        let queue = format!("{}_occurrences", scenario.name);
        lines.push(format!(
            "[listeners.{}]\nenabled = true\nqueue = '{queue}'",
            recur::DEF.id
        ));
    }

    lines.push(format!(
        "[listeners.{listener}]\nenabled = true\n{}",
        scenario.source_settings()
    ));
    if scenario.handler == Handler::Batch {
        let linger = format!("'{}ms'", scenario.linger_millis());
        lines.push(format!(
            "batch = {{ size = {}, linger = {linger} }}",
            scenario.batch_size()
        ));
    }

    lines.push(format!(
        "stall_threshold = '{}ms'",
        scenario.stall_threshold_millis()
    ));
    if scenario.handler.has_output() {
        lines.push(format!("send_to = '{}'", scenario.output_queue()));
    }

    let delay = format!("'{}ms'", scenario.policy.initial_delay_millis());
    match scenario.policy {
        Policy::Default => {}
        Policy::Delay(_) => {
            lines.push(format!(
                "redelivery = {{ initial_delay = {delay}, delay = {delay} }}"
            ));
        }
        Policy::InitialDelay(_) => {
            lines.push(format!("redelivery = {{ initial_delay = {delay} }}"));
        }
        Policy::Patient => {
            lines.push(format!(
                "redelivery = {{ initial_delay = {delay}, maximum_delay = '2s' }}"
            ));
        }
    }

    lines.extend(
        scenario
            .shared_concurrency
            .map(|limit| format!("shared_concurrency = {limit}")),
    );
    lines.extend(
        scenario
            .shared_rate
            .map(|rate| format!("rate_limit = {{ messages = {rate}, shared = true }}")),
    );
    lines.extend_from_slice(&scenario.settings);
    Process::start(
        "service_suite::service::child_main",
        &lines.join("\n"),
        directory,
    )
}

#[jms_listener(queue = "jobs")]
async fn handle_job(job: Job) -> Result<(), ListenerError> {
    Call::begin(&[job]).perform().await
}

#[jms_listener(queue = "jobs", batch(size = 10))]
async fn handle_batch(jobs: Batch<Job>) -> Result<(), ListenerError> {
    Call::begin(&jobs).perform().await
}

#[jms_listener(queue = "jobs", send_to = "outputs")]
async fn forward_job(job: Job) -> Result<Job, ListenerError> {
    Call::begin(&[job]).perform().await?;
    Ok(job)
}

#[jms_listener(queue = "jobs", send_to = "outputs")]
async fn store_job(job: Job, mut inbox: Inbox<Postgres>) -> Result<Job, ListenerError> {
    let call = Call::begin(&[job]);
    sqlx::query("INSERT INTO effects (job) VALUES ($1)")
        .bind(job.id as i64)
        .execute(&mut *inbox)
        .await?;
    call.perform().await?;
    Ok(job)
}

#[corriere::scheduled(every = "1s")]
async fn recur(occurrence: Occurrence) {
    let millis = occurrence.time.as_millis().unsigned_abs();
    let mut call = Call::new(&[]);
    record(&Record::BeganRun {
        instance: process::id(),
        call: call.number,
        occurrence: millis,
    });
    // Every other run outlasts the next occurrence, which another instance must not start
    // meanwhile.
    let is_long = millis.is_multiple_of(2_000);
    sleep(Duration::from_millis(if is_long { 1_500 } else { 300 })).await;
    call.outcome = Outcome::Succeeded;
}

/// A running call. Dropping it records its end, also if it is cancelled.
struct Call {
    number: u64,
    jobs: Vec<Job>,
    is_held: bool,
    outcome: Outcome,
}

impl Call {
    fn new(jobs: &[Job]) -> Self {
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let number = CALLS.fetch_add(1, Ordering::Relaxed);
        let is_first = |job: &Job| File::create_new(format!("{}.held", job.id)).is_ok();
        let is_held = jobs.iter().any(|job| job.act == Act::Hold && is_first(job));
        Self {
            number,
            jobs: jobs.to_vec(),
            is_held,
            outcome: Outcome::Interrupted,
        }
    }

    fn begin(jobs: &[Job]) -> Self {
        let call = Self::new(jobs);
        record(&Record::Began {
            instance: process::id(),
            call: call.number,
            jobs: jobs.iter().map(|job| job.id).collect(),
        });
        call
    }

    async fn perform(mut self) -> Result<(), ListenerError> {
        while self.is_held && !Path::new(RELEASE_FILE).exists() {
            sleep(Duration::from_millis(100)).await;
        }
        self.outcome = act(&self.jobs).await;
        let delay = Duration::from_millis(POSTPONEMENT_MILLIS);
        match self.outcome {
            Outcome::Succeeded => Ok(()),
            Outcome::Postponed => Err(ListenerError::postpone(delay, "not ready")),
            Outcome::RateLimited(millis) => Err(ListenerError::rate_limited(
                Duration::from_millis(millis),
                "too many requests",
            )),
            _ => Err(ListenerError::redeliver("the job has failed")),
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        record(&Record::Ended {
            instance: process::id(),
            call: self.number,
            outcome: self.outcome,
        });
    }
}

async fn act(jobs: &[Job]) -> Outcome {
    if jobs[0].millis > 0 {
        sleep(Duration::from_millis(jobs[0].millis)).await;
    }
    if Path::new(OUTAGE_FILE).exists() {
        return Outcome::FailedInOutage;
    }

    for job in jobs {
        // The file's length is the number of times that the job has acted, in any instance.
        let counter = format!("{}.acts", job.id);
        let acts = fs::metadata(&counter).map_or(0, |file| file.len());
        let count = || {
            File::options()
                .create(true)
                .append(true)
                .open(&counter)
                .unwrap()
                .write_all(b".")
                .unwrap();
        };
        match job.act {
            Act::Sleep(millis) => sleep(Duration::from_millis(millis)).await,
            Act::Fail(times) if acts < times => {
                // The job must still fail when its batch has been split.
                if jobs.len() == 1 {
                    count();
                }
                return Outcome::Failed;
            }
            Act::Postpone(times) if acts < times => {
                count();
                return Outcome::Postponed;
            }
            Act::RateLimit(times) if acts < times => {
                count();
                return Outcome::RateLimited(POSTPONEMENT_MILLIS);
            }
            Act::RateLimitFor(millis) if acts == 0 => {
                count();
                return Outcome::RateLimited(millis);
            }
            Act::Throttle if !Path::new(RELEASE_FILE).exists() => return Outcome::Postponed,
            Act::HangThenFail(times) if acts < times => {
                count();
                fs::write(HANG_FILE, "").unwrap();
                std::future::pending::<()>().await;
            }
            Act::HangThenFail(_) => return Outcome::Failed,
            Act::Crash(times) if acts < times => {
                count();
                record(&Record::Event {
                    event: Event::Kill,
                    instance: Some(process::id()),
                });
                raise(Signal::SIGKILL).unwrap();
            }
            _ => {}
        }
    }
    Outcome::Succeeded
}

fn record(record: &Record) {
    history::append(Path::new("."), record);
}

async fn report_health(checks: observability::Health, container: ListenerContainer) {
    let component = format!("listeners.{}", container.listener().id);
    let convert = |status| match status {
        HealthStatus::Up => Status::Up,
        HealthStatus::Degraded => Status::Degraded,
        HealthStatus::Down => Status::Down,
    };

    let mut previous = None;
    loop {
        let report = checks.readiness().await;
        let health = Health {
            readiness: convert(report.status),
            listener: report
                .components
                .get(&component)
                .map_or(Status::Down, |it| convert(it.status)),
            hold: container.status().hold.map(|hold| hold.reason),
        };
        record(&Record::Health {
            instance: process::id(),
            health,
        });

        if previous.replace(health) != Some(health) {
            tracing::info!("{report:?}");
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Some((builder, mut orders)) = enter_child() else {
        return;
    };
    let listeners = [
        handle_job::DEF,
        handle_batch::DEF,
        forward_job::DEF,
        store_job::DEF,
        recur::DEF,
    ];
    let app = builder.listeners(listeners).start().await.unwrap();
    let container = app
        .listener_registry()
        .all()
        .into_iter()
        .find(|it| it.listener().id != recur::DEF.id)
        .unwrap();
    let listener = app.service().listener(container.listener().id).unwrap();
    let reporter = tokio::spawn(report_health(app.health(), container));

    let paused = if app.service().is_shared() {
        None
    } else {
        Some(process::id())
    };
    loop {
        match orders.recv().await.as_deref() {
            Some("pause") => {
                listener.pause().await.unwrap();
                record(&Record::Event {
                    event: Event::Pause,
                    instance: paused,
                });
            }
            Some("resume") => {
                record(&Record::EventEnded {
                    event: Event::Pause,
                    instance: paused,
                });
                listener.resume().await.unwrap();
            }
            _ => break,
        }
    }
    reporter.abort();
    app.stop().await;
}
