//! Fault injection for the simulated file system.

use std::collections::VecDeque;
use std::io;

use super::rng::SeededRng;

const MAX_LOG_LINES: usize = 400;

/// A kind of file system operation into which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writing bytes.
    Write,
    /// Syncing a file.
    SyncData,
    /// Setting a file's length.
    SetLen,
    /// Creating a file.
    Create,
    /// Renaming a file.
    Rename,
    /// Removing a file.
    Remove,
    /// Syncing a directory.
    SyncDirectory,
    /// Reading bytes.
    Read,
}

/// An I/O error to inject. A fault in a write causes a partial write: only the first half of the
/// affected sectors is written.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    /// The kind of operation that fails.
    pub operation: Operation,
    /// Makes the nth call of `operation` after the injection fail. A value of 1 means the next
    /// call.
    pub nth: u64,
    /// The kind of I/O error that the failing operation returns.
    pub error: io::ErrorKind,
    /// Whether `operation` keeps failing on every call after the fault first triggers.
    pub persistent: bool,
}

/// The operation log and the scheduled faults.
#[derive(Debug, Default)]
pub(super) struct Faults {
    operations: u64,
    crash: Option<(u64, u64)>,
    crashed: bool,
    faults: Vec<Fault>,
    pub(super) panic_on: Option<Operation>,
    log: VecDeque<String>,
}

#[derive(Debug)]
pub(super) enum InjectedFailure {
    /// The process crashed before this operation.
    AlreadyCrashed,
    /// The process crashes during this operation.
    Crash(SeededRng),
    /// The operation fails with an I/O error.
    Fault(io::ErrorKind),
}

impl Faults {
    pub(super) fn operations(&self) -> u64 {
        self.operations
    }

    pub(super) fn log(&self) -> Vec<String> {
        self.log.iter().cloned().collect()
    }

    pub(super) fn crash_at(&mut self, operation: u64, seed: u64) {
        self.crash = Some((operation, seed));
    }

    pub(super) fn add(&mut self, fault: Fault) {
        self.faults.push(fault);
    }

    pub(super) fn mark_crashed(&mut self) {
        self.crashed = true;
    }

    /// Fails if the simulated process has crashed. Used by operations that are exempt from fault
    /// injection.
    pub(super) fn check_alive(&self) -> Result<(), InjectedFailure> {
        if self.crashed {
            Err(InjectedFailure::AlreadyCrashed)
        } else {
            Ok(())
        }
    }

    /// Records a file system operation, and fails if a fault or crash was injected for it.
    /// `describe` produces the text for the operation log.
    pub(super) fn admit(
        &mut self,
        operation: Operation,
        describe: impl FnOnce() -> String,
    ) -> Result<(), InjectedFailure> {
        self.check_alive()?;
        assert!(
            self.panic_on.take_if(|next| *next == operation).is_none(),
            "injected panic"
        );

        if operation != Operation::Read {
            self.operations += 1;
        }
        let result = self.check_faults(operation);
        if operation != Operation::Read || result.is_err() {
            if self.log.len() >= MAX_LOG_LINES {
                self.log.pop_front();
            }
            let outcome = match &result {
                Ok(()) => String::new(),
                Err(InjectedFailure::Fault(kind)) => format!(" fails: {kind}"),
                Err(InjectedFailure::Crash(_) | InjectedFailure::AlreadyCrashed) => {
                    " crashes".to_owned()
                }
            };
            self.log
                .push_back(format!("{} {}{outcome}", self.operations, describe()));
        }
        result
    }

    fn check_faults(&mut self, operation: Operation) -> Result<(), InjectedFailure> {
        if let Some((_, seed)) = self.crash.filter(|(at, _)| self.operations >= *at) {
            self.crashed = true;
            return Err(InjectedFailure::Crash(SeededRng::new(seed)));
        }
        let mut error = None;
        for fault in self
            .faults
            .iter_mut()
            .filter(|fault| fault.operation == operation)
        {
            fault.nth = fault.nth.saturating_sub(1);
            if fault.nth == 0 {
                error = error.or(Some(fault.error));
            }
        }
        self.faults
            .retain(|fault| fault.nth > 0 || fault.persistent);
        error.map_or(Ok(()), |kind| Err(InjectedFailure::Fault(kind)))
    }
}

impl From<InjectedFailure> for io::Error {
    fn from(failure: InjectedFailure) -> Self {
        match failure {
            InjectedFailure::AlreadyCrashed | InjectedFailure::Crash(_) => {
                Self::other("the simulated process has crashed")
            }
            InjectedFailure::Fault(kind) => Self::new(kind, "injected fault"),
        }
    }
}
