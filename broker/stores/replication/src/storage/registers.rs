//! Registers: numbered integers in which the replicas keep the leader's delivery attempts and
//! dispatch marks.
//!
//! A single broker keeps these in its `attempts` file, which is neither atomic with the journal nor
//! part of a snapshot. The low three bits of a register's number select a field, and the other bits
//! a slot. An unused register is 0.
//!
//! The registers from [`FIRST_MEMBER`] on hold the number of committed entries that a node has
//! acknowledged. They only grow. A node that has fewer entries has lost some, for example because
//! it was restored from a backup.

use std::collections::BTreeMap;

use corriere_broker_journal::InFlight;
use corriere_broker_store::{Attempt, AttemptSlot, DispatchMark, StoredId};

use crate::types::NodeId;

pub(super) const FIRST_MEMBER: u64 = 1 << 63;
const FIELDS_PER_SLOT: u64 = 8;
const ATTEMPT_ID: u64 = 0;
const ATTEMPT_DELIVERY: u64 = 1;
const MARK_FIRST: u64 = 2;
const MARK_LOW_BITS: u64 = 3;
const MARK_HIGH_BITS: u64 = 4;

pub(crate) fn of_attempt(slot: AttemptSlot, attempt: Option<Attempt>) -> [(u64, u64); 2] {
    let base = u64::from(slot.0) * FIELDS_PER_SLOT;
    let (stored, delivery) = attempt.map_or((0, 0), |it| (it.stored.0, it.delivery));
    [
        (base + ATTEMPT_ID, stored),
        (base + ATTEMPT_DELIVERY, delivery.into()),
    ]
}

pub(crate) fn of_mark(slot: u32, DispatchMark { first, bits }: DispatchMark) -> [(u64, u64); 3] {
    let base = u64::from(slot) * FIELDS_PER_SLOT;
    [
        (base + MARK_FIRST, first.0),
        (base + MARK_LOW_BITS, bits as u64),
        (base + MARK_HIGH_BITS, (bits >> 64) as u64),
    ]
}

pub(crate) fn of_member(id: NodeId) -> u64 {
    FIRST_MEMBER | id
}

pub(super) fn in_flight(registers: &BTreeMap<u64, u64>) -> InFlight {
    let mut bases: Vec<_> = registers
        .range(..FIRST_MEMBER)
        .map(|(number, _)| number - number % FIELDS_PER_SLOT)
        .collect();
    bases.dedup();
    let mut in_flight = InFlight::default();
    for base in bases {
        let field = |field| registers.get(&(base + field)).copied().unwrap_or_default();
        if let delivery @ 1.. = field(ATTEMPT_DELIVERY) as u32 {
            in_flight.attempts.push(Attempt {
                stored: StoredId(field(ATTEMPT_ID)),
                delivery,
            });
        }
        let bits = u128::from(field(MARK_HIGH_BITS)) << 64 | u128::from(field(MARK_LOW_BITS));
        in_flight.dispatched.extend(
            DispatchMark {
                first: StoredId(field(MARK_FIRST)),
                bits,
            }
            .ids(),
        );
    }
    in_flight
}
