//! Helpers for the state machine: constructors for common errors, and a check for lookups that must
//! succeed.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::Location;

use corriere_broker_store::StoreError;
use corriere_core::Destination;
use corriere_core::provider::ProviderError;
use parking_lot::Mutex;

/// Extension trait for asserting that a lookup succeeded. A failure indicates a bug in the state
/// machine.
pub(crate) trait Expected {
    /// Asserts in debug builds that `self` is `Some`. In release builds, logs a `None` as an error
    /// and returns it, so that the caller can skip its operation instead of crashing the broker.
    fn expected(self) -> Self;
}

impl<T> Expected for Option<T> {
    #[inline]
    #[track_caller]
    fn expected(self) -> Self {
        debug_assert!(
            self.is_some(),
            "inconsistent broker state: a required item is missing"
        );
        if self.is_none() {
            log_missing(Location::caller());
        }
        self
    }
}

/// Logs a failed lookup directly instead of through an effect, because most callers cannot reach
/// the effects.
#[cold]
#[inline(never)]
fn log_missing(location: &'static Location<'static>) {
    static FAILURES: Mutex<FailedLookups> = Mutex::new(FailedLookups::new());
    let Some(occurrences) = FAILURES.lock().record(location) else {
        return;
    };
    tracing::error!(
        %location,
        occurrences,
        "inconsistent broker state: a required item is missing, so an operation was skipped; report this bug"
    );
}

/// The number of failed lookups at each place in the source code.
struct FailedLookups(BTreeMap<&'static Location<'static>, u64>);

impl FailedLookups {
    const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Counts a failure, and returns the total for `location` if this failure should be logged. The
    /// machine has no clock, so the log is limited by count: to the 1st, 2nd, 4th, 8th failure and
    /// so on.
    fn record(&mut self, location: &'static Location<'static>) -> Option<u64> {
        let count = self.0.entry(location).or_default();
        *count += 1;
        if count.is_power_of_two() {
            Some(*count)
        } else {
            None
        }
    }
}

pub(crate) fn not_found(kind: &str, id: impl Display) -> ProviderError {
    ProviderError::NotFound {
        resource: format!("{kind} {id}"),
    }
}

pub(crate) fn store_failure(error: &StoreError) -> ProviderError {
    ProviderError::Store {
        reason: error.to_string(),
    }
}

pub(crate) fn already_exists(kind: &str, id: impl Display) -> ProviderError {
    ProviderError::AlreadyExists {
        resource: format!("{kind} {id}"),
    }
}

pub(crate) fn invalid_destination(
    destination: &Destination,
    reason: impl Into<String>,
) -> ProviderError {
    ProviderError::InvalidDestination {
        destination: destination.to_string(),
        reason: reason.into(),
    }
}

pub(crate) fn missing_temporary(destination: &Destination) -> ProviderError {
    invalid_destination(
        destination,
        "it does not exist; it may have been deleted or its connection closed",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failure_is_logged_less_often_and_does_not_hide_another() {
        let frequent = Location::caller();
        let rare = Location::caller();
        let mut failures = FailedLookups::new();
        let logged: Vec<u64> = (0..20).filter_map(|_| failures.record(frequent)).collect();
        assert_eq!(logged, [1, 2, 4, 8, 16]);
        assert_eq!(failures.record(rare), Some(1));
    }
}
