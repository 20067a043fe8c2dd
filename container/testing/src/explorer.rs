//! Runs a test once for each fault that its application can have.

use std::collections::HashSet;
use std::fmt::Debug;
use std::io::Write;
use std::pin::Pin;
use std::process::{ExitCode, Termination};
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::panic::catch_panic_sync;

use super::case::Case;
use super::report::{self, CASE_VARIABLE};
use super::run::{Record, Run, WAIT_TIMEOUT};
use super::{TestApp, init_logging, new_runtime};

/// The number of runs with a fault, unless [`CASE_VARIABLE`] asks for all.
const MAX_CASES: usize = 100;
/// With a fault, a wait may last this long, plus [`SLOWDOWN`] times as long as the whole test without one.
const MIN_PATIENCE: Duration = Duration::from_secs(10);
const SLOWDOWN: u32 = 5;
/// How long a run's remaining handlers get to end, so that they do not change the state of the next run.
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
            if output.report() == ExitCode::SUCCESS { Ok(()) } else { Err(text) }
        })
    };
    init_logging();
    let explorer = Explorer { name, body: &body };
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
}

/// Each method that can fail returns the report.
impl Explorer<'_> {
    fn run_up_to(&self, limit: usize) -> Result<(), String> {
        let start = Instant::now();
        // The second run shows whether the test can be repeated at all, so that no fault is blamed if it cannot.
        let first = self.run(None, None, 0)?;
        let second = self.run(None, None, 1)?;
        let patience = MIN_PATIENCE + start.elapsed() / 2 * SLOWDOWN;

        let mut known = HashSet::new();
        let mut cases =
            Vec::from_iter(first.cases.iter().chain(&second.cases).filter(|case| known.insert(*case)));
        // If some must be left out, each listener's first messages are the most telling.
        cases.sort_by_key(|case| case.step.number);
        let (selected, left_out) = cases.split_at(limit.min(cases.len()));

        let mut struck = 0;
        for (index, &case) in selected.iter().enumerate() {
            let record = self.run(Some(case.clone()), Some(patience), index + 2)?;
            struck += usize::from(record.fault.is_some());
        }

        let (name, steps, elapsed) = (self.name, count_steps(selected), start.elapsed().as_millis());
        println!("`{name}` passed with {struck} faults at {steps} steps in {elapsed} ms");
        if struck < selected.len() {
            self.announce(&format!(
                "left out {} faults, because only some runs reach their step",
                selected.len() - struck
            ));
        }
        if cases.is_empty() && first.volatile_listeners.is_empty() {
            self.announce(
                "had no step that can get a fault; start the `TestApp` that it is given, wait until that is `idle`, and \
                 wrap sends outside listeners in `call`",
            );
        }
        if !left_out.is_empty() {
            self.announce(&format!(
                "left out {} of {} steps, because it has at most {limit} runs with a fault; for all, set \
                 {CASE_VARIABLE}=all",
                count_steps(left_out),
                count_steps(&cases)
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

    fn run_only(&self, text: &str) -> Result<(), String> {
        let case = Case::parse(text).ok_or_else(|| {
            format!("{CASE_VARIABLE} is `{text}`; expected `all`, or a case such as `on_email:before-ack-1`")
        })?;
        if self.run(Some(case), Some(WAIT_TIMEOUT), 0)?.fault.is_none() {
            self.announce(&format!("had no fault, because it never reached `{text}`"));
        }
        Ok(())
    }

    /// Runs the test once, after `passed` other runs. With `patience`, a test that hangs fails.
    fn run(&self, case: Option<Case>, patience: Option<Duration>, passed: usize) -> Result<Record, String> {
        let run = Run::recording(case, patience.unwrap_or(WAIT_TIMEOUT));
        // The harness's own waits come first, because they can say what they were waiting for.
        let limit = patience.map_or(Duration::MAX, |patience| patience * 2);
        let runtime = new_runtime();
        let test = async {
            let test = (self.body)(TestApp::for_run(Arc::clone(&run)));
            let result = tokio::time::timeout(limit, test).await;
            result.unwrap_or_else(|_| Err(format!("the test was still waiting after {limit:.0?}")))
        };
        let result = catch_panic_sync(|| runtime.block_on(test)).flatten();
        let record = run.record();
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);

        let Err(failure) = result else { return Ok(record) };
        Err(match &record.fault {
            Some(fault) => report::with_fault(self.name, fault, &record, &failure),
            None if passed == 0 => report::without_fault(self.name, &record, &failure),
            None => report::not_repeatable(self.name, passed, &record, &failure),
        })
    }

    /// Prints a note that is shown even though the test passes, unlike the output of `eprintln!`.
    fn announce(&self, text: &str) {
        _ = std::io::stderr().write_all(format!("note: `{}` {text}\n", self.name).as_bytes());
    }
}

fn count_steps(cases: &[&Case]) -> usize {
    HashSet::<_>::from_iter(cases.iter().map(|case| &case.step)).len()
}
