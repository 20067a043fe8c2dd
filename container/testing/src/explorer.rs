//! Runs a test once for each fault that its application can have.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::fmt::Debug;
use std::io::Write;
use std::pin::Pin;
use std::process::{ExitCode, Termination};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::panic::catch_panic_sync;

use super::case::{Case, FaultKind, StepId, StepKind};
use super::report::{self, CASE_VARIABLE};
use super::run::{Baseline, RunRecord, TestRun, WAIT_TIMEOUT};
use super::{TestApp, init_logging, new_runtime};

/// The maximum number of runs for each kind of fault. The same limit applies to the runs with a
/// late retry. Setting [`CASE_VARIABLE`] to `all` removes the limit.
const MAX_CASES: usize = 100;
/// The base timeout of a wait in a run with a fault. The full timeout adds [`SLOWDOWN`] times the
/// duration of a run without a fault.
const MIN_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const SLOWDOWN: u32 = 5;
/// How long a run's remaining tasks get to end, so that they do not change the state of the next
/// run.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A test function that returns its error as text.
type Body<'a> = &'a (dyn Fn(TestApp) -> Pin<Box<dyn Future<Output = Result<(), String>>>> + 'a);

/// Runs a `#[corriere::test(faults)]` function.
///
/// # Panics
/// Panics with a report if a run fails.
#[doc(hidden)]
#[track_caller]
pub fn run_test_with_faults<F, T>(name: &str, test: F)
where
    F: Fn(TestApp) -> T,
    T: Future<Output: Termination + Debug> + 'static,
{
    let body = |app| -> Pin<Box<dyn Future<Output = Result<(), String>>>> {
        let test = test(app);
        Box::pin(async move {
            let output = test.await;
            let text = format!("the test returned {output:?}");
            if output.report() == ExitCode::SUCCESS {
                Ok(())
            } else {
                Err(text)
            }
        })
    };

    init_logging();
    let mut explorer = Explorer {
        name,
        body: &body,
        baseline: Baseline::default(),
        effects: HashMap::new(),
        passed: 0,
    };
    let result = match std::env::var(CASE_VARIABLE).unwrap_or_default().as_str() {
        "" => explorer.run_up_to(MAX_CASES),
        "all" => explorer.run_up_to(usize::MAX),
        case => explorer.run_only(case),
    };

    if let Err(report) = result {
        panic!("{report}");
    }
}

struct Explorer<'a> {
    name: &'a str,
    body: Body<'a>,
    baseline: Baseline,
    /// For each step, the effects of the call that it belongs to, in a run without a fault.
    effects: HashMap<StepId, Vec<String>>,
    /// The number of runs that have passed so far.
    passed: usize,
}

/// If one of these methods fails, its error is the report for the test's author.
impl Explorer<'_> {
    fn run_up_to(&mut self, limit: usize) -> Result<(), String> {
        let start = Instant::now();
        // The test first runs twice without a fault. Otherwise, a test that cannot be repeated at
        // all would have its failure blamed on a fault.
        let first = self.run(None, None)?;
        let second = self.run(None, None)?;
        let wait_timeout = MIN_WAIT_TIMEOUT + start.elapsed() / 2 * SLOWDOWN;

        let mut known = HashSet::new();
        let mut cases = Vec::from_iter(
            first
                .cases
                .iter()
                .chain(&second.cases)
                .filter(|case| known.insert(*case)),
        );
        // If some cases must be left out, the cases at each listener's first messages are the most
        // useful.
        cases.sort_by_key(|case| case.step.number);
        // Skip the `retry` fault for listeners that the test makes retry on purpose. Such a test
        // may count the attempts, and an extra failure would change the count.
        let (skipped_retries, cases): (Vec<_>, Vec<_>) = cases.into_iter().partition(|case| {
            case.kind == FaultKind::Retry && self.baseline.has_retries(&case.step.owner)
        });

        let mut struck = Vec::new();
        let mut unreached = 0;
        let mut left_out = 0;
        let mut late_cases = VecDeque::new();
        for kind in FaultKind::ALL {
            let of_kind = Vec::from_iter(cases.iter().copied().filter(|case| case.kind == kind));
            left_out += of_kind.len().saturating_sub(limit);
            for case in of_kind.into_iter().take(limit) {
                let record = self.run(Some(case.clone()), Some(wait_timeout))?;
                late_cases.extend(next_late_case(&record));
                if record.fault.is_some() {
                    struck.push(case);
                } else if !matches!(case.step.action, StepKind::Await | StepKind::ThreadAwait) {
                    // It is normal for a run to miss a suspension, because an `.await` does not
                    // suspend if its result is already available.
                    unreached += 1;
                }
            }
        }

        if struck.is_empty() {
            return Err(report::no_fault(self.name, &first));
        }

        let mut late_runs = 0;
        while late_runs < limit
            && let Some(case) = late_cases.pop_front()
        {
            late_cases.extend(next_late_case(&self.run(Some(case), Some(wait_timeout))?));
            late_runs += 1;
        }

        let name = self.name;
        let steps = count_steps(&struck);
        let elapsed = start.elapsed().as_millis();
        println!(
            "`{name}` passed with {} faults at {steps} steps in {elapsed} ms",
            struck.len() + late_runs
        );
        println!("{}", report::NOT_EXPLORED);

        if unreached > 0 {
            self.announce(&format!(
                "left out {unreached} faults, because only some runs reach their step"
            ));
        }
        if left_out > 0 {
            self.announce(&format!(
                "left out {left_out} of {} faults, because it has at most {limit} of each kind; for all, set \
                 {CASE_VARIABLE}=all",
                cases.len()
            ));
        }
        if !late_cases.is_empty() {
            self.announce(&format!(
                "left out the late retries after the first {limit}; for all, set {CASE_VARIABLE}=all"
            ));
        }
        for listener in BTreeSet::from_iter(skipped_retries.iter().map(|case| &case.step.owner)) {
            self.announce(&format!(
                "left out `retry` for `{listener}`, because the test itself makes it retry"
            ));
        }
        for listener in &first.volatile_listeners {
            self.announce(&format!(
                "left out the steps of `{listener}`, because its connection has a subscription that is not durable, which \
                 misses messages in any outage"
            ));
        }
        Ok(())
    }

    fn run_only(&mut self, text: &str) -> Result<(), String> {
        let case = Case::parse(text).ok_or_else(|| {
            format!(
                "{CASE_VARIABLE} is `{text}`; expected `all`, or a case such as `on_email:crash-after-ack-1`"
            )
        })?;

        self.run(None, None)?;
        if self.run(Some(case), Some(WAIT_TIMEOUT))?.fault.is_none() {
            self.announce(&format!("had no fault, because it never reached `{text}`"));
        }
        Ok(())
    }

    /// Runs the test once. If a `wait_timeout` is given, a test that hangs fails.
    fn run(
        &mut self,
        case: Option<Case>,
        wait_timeout: Option<Duration>,
    ) -> Result<RunRecord, String> {
        let run = TestRun::recording(
            case,
            self.baseline.clone(),
            wait_timeout.unwrap_or(WAIT_TIMEOUT),
        );
        run.enter_test();

        // The harness's own waits must time out before the whole test does, because they can say
        // what they were waiting for.
        let limit = wait_timeout.map_or(Duration::MAX, |wait_timeout| wait_timeout * 2);
        let runtime = new_runtime();
        let test = async {
            let test = (self.body)(TestApp::for_run(Arc::clone(&run)));
            tokio::select! {
                biased;
                result = test => result,
                failure = run.restart_failure() => Err(failure),
                () = tokio::time::sleep(limit) => Err(format!("the test was still waiting after {limit:.0?}")),
                never = run.skip_delays_when_quiet() => match never {},
            }
        };

        let result = catch_panic_sync(|| runtime.block_on(test)).flatten();
        let record = run.record();
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        run.end_process();

        self.judge(&record, result.err().as_deref())?;
        if record.fault.is_none() {
            self.baseline.include(&record.failed);
            self.effects.extend(record.effects.clone());
        }
        self.passed += 1;
        Ok(record)
    }

    /// Decides whether a run has passed. `failure` is the error or the panic of the test itself, if
    /// it had one.
    fn judge(&self, record: &RunRecord, failure: Option<&str>) -> Result<(), String> {
        let left_behind = self.baseline.excess(&record.failed);
        match (&record.fault, failure) {
            (Some(case), _) if case.late_until.is_some() && !record.was_overtaken => {
                if failure.is_some() {
                    println!(
                        "that failure does not count, because the test has only noticed that a retry is late"
                    );
                }
                Ok(())
            }
            (Some(case), _) if failure.is_some() || left_behind.is_some() => {
                let expected = self.effects.get(&case.step).map_or(&[][..], Vec::as_slice);
                Err(report::with_fault(
                    self.name,
                    case,
                    record,
                    expected,
                    failure,
                    left_behind,
                ))
            }
            (None, Some(failure)) if self.passed == 0 => {
                Err(report::without_fault(self.name, record, failure))
            }
            (None, Some(failure)) => Err(report::not_repeatable(
                self.name,
                self.passed,
                record,
                failure,
            )),
            _ => Ok(()),
        }
    }

    /// Prints a note that is shown even though the test passes, unlike the output of `eprintln!`.
    fn announce(&self, text: &str) {
        _ = std::io::stderr().write_all(format!("note: `{}` {text}\n", self.name).as_bytes());
    }
}

/// Returns the next case to try that combines the fault of `record` with a late retry.
///
/// The retry that waits longest is tried first, because its run shows which stages of the test can
/// overtake the message at all.
fn next_late_case(record: &RunRecord) -> Option<Case> {
    let case = record.fault.as_ref()?;
    let stage = record
        .later_stages
        .range(..case.late_until.unwrap_or(u32::MAX))
        .next_back()?;
    Some(Case {
        late_until: Some(*stage),
        ..case.clone()
    })
}

/// Counts the distinct sends, acknowledgements and commits at which `cases` have their faults.
fn count_steps(cases: &[&Case]) -> usize {
    let steps = cases
        .iter()
        .map(|case| &case.step)
        .filter(|step| StepKind::WRITES.contains(&step.action));
    HashSet::<_>::from_iter(steps).len()
}
