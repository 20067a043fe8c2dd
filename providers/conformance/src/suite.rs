//! Runs the scenarios concurrently, and collects their results.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use corriere_core::panic::catch_panic;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::feature::Feature;
use crate::fixture::Fixture;
use crate::scenarios::{SCENARIOS, Scenario};

/// A run of the conformance scenarios against one broker.
///
/// The scenarios of the declared features must pass. Those of the other features must fail, so that
/// a capability table is verified in both directions. Each run creates destinations whose names
/// start with `conformance.`, and does not delete them. Use a broker that you can discard.
#[derive(Clone, Debug)]
#[must_use]
pub struct Suite {
    url: String,
    features: Vec<Feature>,
    concurrency: usize,
    timeout: Duration,
    filter: String,
    dead_letter_prefix: String,
}

impl Suite {
    /// Prepares a run. `url` may have options, except for `jms.clientID` and the redelivery policy.
    pub fn new(url: &str, features: &[Feature]) -> Self {
        Self {
            url: url.to_owned(),
            features: features.to_vec(),
            concurrency: 8,
            timeout: Duration::from_secs(120),
            filter: String::new(),
            dead_letter_prefix: "DLQ.".to_owned(),
        }
    }

    /// Sets the number of scenarios that run at once. Default: 8.
    pub fn concurrency(self, scenarios: usize) -> Self {
        Self {
            concurrency: scenarios.clamp(1, SCENARIOS.len()),
            ..self
        }
    }

    /// Sets the time after which a scenario fails. Default: 120 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Runs only the scenarios whose names contain `text`.
    pub fn only(self, text: &str) -> Self {
        Self {
            filter: text.to_owned(),
            ..self
        }
    }

    /// Sets the text before a queue's name in the name of its dead-letter queue. Default: `DLQ.`.
    pub fn dead_letter_prefix(self, prefix: &str) -> Self {
        Self {
            dead_letter_prefix: prefix.to_owned(),
            ..self
        }
    }

    /// Runs the scenarios. Dropping the future aborts them.
    pub async fn run(self) -> Report {
        let run_id = RandomState::new().hash_one(0) >> 32;
        let permits = Arc::new(Semaphore::new(self.concurrency));
        let mut tasks = JoinSet::new();
        for (number, scenario) in SCENARIOS.iter().enumerate() {
            if !scenario.name.contains(&self.filter) {
                continue;
            }
            let suite = self.clone();
            let permits = Arc::clone(&permits);
            tasks.spawn(async move {
                let _permit = permits.acquire().await;
                (
                    scenario.name,
                    suite
                        .judge(scenario, format!("conformance.{run_id:x}.{number}"))
                        .await,
                )
            });
        }
        let mut results = tasks.join_all().await;
        results.sort_by_key(|(name, _)| *name);
        Report { results }
    }

    async fn judge(&self, scenario: &Scenario, prefix: String) -> Verdict {
        let fixture = Fixture::new(&self.url, prefix, &self.dead_letter_prefix);
        let result = match timeout(self.timeout, catch_panic(|| (scenario.run)(&fixture))).await {
            Ok(Ok(result)) => result.map_err(|error| error.to_string()),
            Ok(Err(panic)) => return Verdict::Failed(format!("panicked: {panic}")),
            Err(_) => return Verdict::Failed(format!("timed out after {:?}", self.timeout)),
        };
        if timeout(self.timeout, fixture.close()).await.is_err() {
            return Verdict::Failed("timed out closing its connections".to_owned());
        }
        let undeclared = scenario
            .feature
            .filter(|feature| !self.features.contains(feature));
        match (result, undeclared) {
            (Ok(()), None) => Verdict::Passed,
            (Ok(()), Some(feature)) => Verdict::Failed(format!("passed, so declare `{feature:?}`")),
            (Err(reason), None) => Verdict::Failed(reason),
            (Err(reason), Some(_)) => Verdict::Unsupported(reason),
        }
    }
}

#[derive(Debug)]
enum Verdict {
    Passed,
    Unsupported(String),
    Failed(String),
}

/// The results of a [`Suite`]. Displays as one line per scenario.
#[derive(Debug)]
#[must_use = "call `assert_passed`"]
pub struct Report {
    results: Vec<(&'static str, Verdict)>,
}

impl Report {
    /// Returns `true` if at least one scenario ran, and each behaved as declared.
    #[must_use]
    pub fn has_passed(&self) -> bool {
        !self.results.is_empty()
            && !self
                .results
                .iter()
                .any(|(_, verdict)| matches!(verdict, Verdict::Failed(_)))
    }

    /// Ends a test unless the suite [has passed](Self::has_passed).
    ///
    /// # Panics
    /// Panics with the whole report.
    #[track_caller]
    pub fn assert_passed(&self) {
        assert!(self.has_passed(), "the conformance suite failed:\n{self}");
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, verdict) in &self.results {
            match verdict {
                Verdict::Passed => writeln!(f, "ok           {name}")?,
                Verdict::Unsupported(reason) => writeln!(f, "unsupported  {name}: {reason}")?,
                Verdict::Failed(reason) => writeln!(f, "FAILED       {name}: {reason}")?,
            }
        }
        Ok(())
    }
}
