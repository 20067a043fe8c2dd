//! The result of validating an application without starting it.

use std::fmt;
use std::io::Write;
use std::process::ExitCode;

use parking_lot::Mutex;

use super::beans::PlannedBean;
use super::factories::PlannedFactory;
use super::{ConfigNotice, PlannedListener};
use crate::config::EffectiveConfig;

/// Results of the `CORRIERE_CHECK` validations in this process.
static CHECKS: Mutex<CheckResults> = Mutex::new(CheckResults {
    any_ran: false,
    failed: Vec::new(),
});

/// The effective settings of a valid application. `Display` prints the full report with secrets
/// masked.
///
/// ```no_run
/// use corriere::prelude::*;
///
/// fn main() -> Result<(), Error> {
///     println!("{}", Application::check("config.toml")?);
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ValidationReport {
    /// The merged configuration.
    pub configuration: EffectiveConfig,
    /// The listeners that would be started, with their effective settings.
    pub listeners: Vec<PlannedListener>,
    /// The connection factories, including the implicit default.
    pub connection_factories: Vec<PlannedFactory>,
    /// All beans, in creation order.
    pub beans: Vec<PlannedBean>,
    /// Notices, such as those about disabled listeners.
    pub notices: Vec<ConfigNotice>,
}

impl fmt::Display for ValidationReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            configuration,
            listeners,
            connection_factories,
            beans,
            notices,
        } = self;
        writeln!(
            f,
            "# Effective configuration, with the source of each value.\n{configuration}"
        )?;

        writeln!(f, "# Listeners and their effective settings.\n")?;
        if listeners.is_empty() {
            writeln!(f, "# None.")?;
        }
        listeners
            .iter()
            .try_for_each(|listener| writeln!(f, "# {listener}"))?;
        notices
            .iter()
            .try_for_each(|notice| writeln!(f, "# {notice}"))?;

        writeln!(f, "\n# Connection factories and their broker URLs.\n")?;
        connection_factories
            .iter()
            .try_for_each(|factory| writeln!(f, "# {factory}"))?;

        writeln!(f, "\n# Beans, in creation order.\n")?;
        beans.iter().try_for_each(|bean| writeln!(f, "# {bean}"))
    }
}

#[derive(Debug, Default)]
struct CheckResults {
    any_ran: bool,
    /// Error messages of the failed validations.
    failed: Vec<String>,
}

impl CheckResults {
    fn record<T, E: fmt::Display>(&mut self, result: &Result<T, E>) {
        self.any_ran = true;
        self.failed
            .extend(result.as_ref().err().map(ToString::to_string));
    }

    /// Returns `Ok` if every validation passed, or the error messages if any failed. Returns `None`
    /// if no validation ran.
    fn outcome(&self) -> Option<Result<(), &[String]>> {
        self.any_ran.then(|| {
            if self.failed.is_empty() {
                Ok(())
            } else {
                Err(&*self.failed)
            }
        })
    }
}

/// Records the result of a configuration check requested by the `CORRIERE_CHECK` environment
/// variable. The recorded results determine the process exit code.
pub(crate) fn record<T, E: fmt::Display>(result: &Result<T, E>) {
    CHECKS.lock().record(result);
}

/// Prints the errors found by `CORRIERE_CHECK` validation and returns the process exit code.
/// Returns `None` if no validation ran.
pub(crate) fn exit_code() -> Option<ExitCode> {
    let checks = CHECKS.lock();
    let Err(failed) = checks.outcome()? else {
        return Some(ExitCode::SUCCESS);
    };
    for error in failed {
        // Ignore a broken pipe: the exit code still reports the failure.
        _ = writeln!(std::io::stderr(), "Error: {error}");
    }
    Some(ExitCode::FAILURE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overall_result_is_an_error_if_any_validation_failed() {
        let success = Ok::<_, &str>(());
        let failure = Err::<(), _>("wrong");
        let mut checks = CheckResults::default();
        assert_eq!(checks.outcome(), None);
        checks.record(&success);
        assert_eq!(checks.outcome(), Some(Ok(())));
        checks.record(&failure);
        checks.record(&success);
        assert_eq!(checks.outcome(), Some(Err(&["wrong".to_owned()][..])));
    }
}
