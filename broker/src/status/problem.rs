//! Decides what is wrong with a broker. The health checks, the console, Jolokia and the command
//! line all report this verdict.

use corriere_broker_store::ScrubStatus;
use corriere_core::provider::ProviderError;

/// A condition of the whole broker that needs an operator's attention.
#[derive(Clone, Debug)]
pub struct Problem {
    /// Whether the broker has stopped, and needs a restart. No other problem may fail a probe,
    /// because consumers and operators must still reach the broker to resolve it.
    pub is_fatal: bool,
    /// The kind of problem. It names no destination, so anybody may see it.
    pub summary: &'static str,
    /// The cause and the remedy.
    pub detail: String,
}

impl Problem {
    /// Creates a problem during which the broker keeps working.
    #[must_use]
    pub fn warning(summary: &'static str, detail: String) -> Self {
        Self {
            is_fatal: false,
            summary,
            detail,
        }
    }

    pub(crate) fn list(
        failure: Option<ProviderError>,
        lack_of_space: Option<String>,
        scrub: Option<ScrubStatus>,
    ) -> Vec<Self> {
        if let Some(error) = failure {
            return vec![Self {
                is_fatal: true,
                summary: "the broker has failed",
                detail: error.to_string(),
            }];
        }

        let mut problems = Vec::new();
        if let Some(detail) = lack_of_space {
            let summary = "the store or the memory is full, so sends may wait or fail";
            problems.push(Self::warning(summary, detail));
        }
        if scrub.is_some_and(|scrub| scrub.damage.is_some()) {
            let detail = "the store is damaged; see the broker's log".to_owned();
            problems.push(Self::warning("the store is damaged", detail));
        }
        problems
    }
}
