//! The quota charges of a queue's scheduled messages (*jobs*).
//!
//! A queue can have millions of jobs whose entries are not in memory. Consecutive jobs of one
//! sender and of similar size therefore share one charge.

use std::collections::BTreeMap;

use corriere_core::quota::Charge;

#[derive(Debug, Default)]
pub(crate) struct JobCharges {
    /// The runs, keyed by the sequence number of their first job.
    runs: BTreeMap<u64, Run>,
}

#[derive(Debug)]
struct Run {
    last_sequence: u64,
    amount_per_job: u64,
    /// The charge for the jobs that remain.
    charge: Charge,
}

impl JobCharges {
    /// Keeps `charge` until the job with the number `sequence` is removed, unless that job is
    /// charged already.
    pub(crate) fn insert(&mut self, sequence: u64, charge: Charge) {
        let amount_per_job = charge.amount();
        match self.runs.range_mut(..=sequence).next_back() {
            Some((_, run)) if sequence <= run.last_sequence => {}
            Some((_, run))
                if sequence == run.last_sequence + 1
                    && amount_per_job == run.amount_per_job
                    && charge.account() == run.charge.account() =>
            {
                run.last_sequence = sequence;
                run.charge.set(run.charge.amount() + amount_per_job);
            }
            _ => {
                _ = self.runs.insert(
                    sequence,
                    Run {
                        last_sequence: sequence,
                        amount_per_job,
                        charge,
                    },
                );
            }
        }
    }

    pub(super) fn remove(&mut self, sequence: u64) {
        let Some((&first, run)) = self.runs.range_mut(..=sequence).next_back() else {
            return;
        };
        if sequence > run.last_sequence {
            return;
        }
        run.charge.set(run.charge.amount() - run.amount_per_job);
        if run.charge.amount() == 0 {
            self.runs.remove(&first);
        }
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::quota::{Ledger, Quotas, Resource};

    use super::*;

    #[test]
    fn each_job_releases_its_own_charge() {
        let ledger = Ledger::new(Quotas::default());
        let (ada, eve) = (ledger.account("ada"), ledger.account("eve"));
        let mut charges = JobCharges::default();
        for (sequence, account, amount) in [
            (1, &ada, 1),
            (2, &ada, 1),
            (2, &eve, 9),
            (3, &ada, 4),
            (5, &eve, 1),
        ] {
            charges.insert(
                sequence,
                account.charge_unchecked(Resource::Schedules, amount),
            );
        }

        assert_eq!(charges.runs.len(), 3);
        for (sequence, expected) in [
            (4, (6, 1)),
            (2, (5, 1)),
            (5, (5, 0)),
            (3, (1, 0)),
            (1, (0, 0)),
        ] {
            charges.remove(sequence);
            assert_eq!(
                (ada.used(Resource::Schedules), eve.used(Resource::Schedules)),
                expected
            );
        }
        assert!(charges.runs.is_empty());
    }
}
