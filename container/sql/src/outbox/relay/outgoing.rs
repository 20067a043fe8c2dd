//! Turns the rows of a batch into the messages that the relay sends.

use std::collections::HashSet;
use std::time::Duration;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::Capability;
use corriere_core::{Destination, Message, Schedule, SendOptions, Timestamp};
use sha2::{Digest, Sha256};

use super::ledger::{Entry, Ledger};
use super::link::Link;
use crate::outbox::delay;
use crate::outbox::holds::Holds;
use crate::outbox::row::take_marks;
use crate::outbox::tables::{OutboxRow, Outcomes, RowIdentity};

/// A row that is ready to be sent.
pub(super) struct Outgoing {
    pub(super) identity: RowIdentity,
    pub(super) group: String,
    pub(super) destination: Destination,
    pub(super) message: Message,
    /// Whether the message goes to the broker's scheduler.
    pub(super) is_scheduled: bool,
    /// The part of the message's time to live that has passed.
    age: Duration,
    entry: Entry,
}

impl Outgoing {
    pub(super) fn is_temporary(&self) -> bool {
        self.destination.is_temporary()
    }

    pub(super) fn bytes(&self) -> usize {
        self.entry.bytes
    }

    pub(super) fn options(&self, timeout: Duration) -> SendOptions {
        let headers = self.message.headers();
        // An expired message is still sent, so that the broker applies its expiry policy.
        let remaining = headers.expiration.map(|expiration| {
            let lifetime = expiration.since(headers.timestamp);
            lifetime
                .saturating_sub(self.age)
                .max(Duration::from_millis(1))
        });
        // The message already carries its delivery time, so it needs no delay.
        SendOptions::default()
            .with_delivery_mode(headers.delivery_mode)
            .with_priority(headers.priority)
            .with_time_to_live(remaining)
            .with_timeout(timeout)
            .with_synchronous(true)
    }
}

/// Returns the rows that can be sent over `link` at the application's time `now`.
///
/// The rows that fail or must be delayed are added to `outcomes`. The rows behind a failed row of
/// the same group are left out.
pub(super) fn prepare(
    rows: Vec<OutboxRow>,
    link: &Link,
    holds: &Holds,
    ledger: &Ledger,
    now: Timestamp,
    outcomes: &mut Outcomes,
) -> Vec<Outgoing> {
    let mut outgoing = Vec::with_capacity(rows.len());
    let mut failed_groups = HashSet::new();
    for row in rows {
        if failed_groups.contains(&row.group) {
            continue;
        }
        match prepare_row(&row, link, holds, ledger, now) {
            Ok(Prepared::Ready(ready)) => outgoing.push(*ready),
            Ok(Prepared::DelayedUntil(due)) => outcomes.delayed.push((row.identity, due)),
            Err(error) => {
                outcomes.failed.push((row.identity, error));
                if !row.group.is_empty() {
                    failed_groups.insert(row.group);
                }
            }
        }
    }
    outgoing
}

enum Prepared {
    Ready(Box<Outgoing>),
    DelayedUntil(Timestamp),
}

fn prepare_row(
    row: &OutboxRow,
    link: &Link,
    holds: &Holds,
    ledger: &Ledger,
    now: Timestamp,
) -> Result<Prepared, String> {
    let capabilities = link.connection().capabilities();
    let mut message = row
        .message
        .decode()
        .ok_or("the `headers` column is corrupt")?;
    take_marks(&mut message, capabilities);

    let mut age = row.age;
    if row.due_at > 0 {
        age = delay::release(&mut message, age);
    } else if !capabilities.has(Capability::Scheduling)
        && let Some(due) = delay::due_time(&message, now)
    {
        return Ok(Prepared::DelayedUntil(due));
    }

    let destination = message.headers().destination.clone();
    let destination = destination.ok_or("the row has no destination")?;
    if let Some(listener) = holds.listener_for(&destination) {
        return Err(format!(
            "listener `{listener}` cannot subscribe, and would miss this message to {destination}"
        ));
    }

    if let Some(name) = link.profile().send_id_property
        && message.properties().get(name).is_none()
    {
        let properties = message.properties_mut_unchecked();
        properties.set_unchecked(name, send_id(row).as_str().into());
    }
    let is_scheduled =
        capabilities.has(Capability::Scheduling) && matches!(Schedule::of(&message), Ok(Some(_)));
    Ok(Prepared::Ready(Box::new(Outgoing {
        entry: ledger.enter(row.identity.id, row.message.size(), is_scheduled),
        is_scheduled,
        identity: row.identity,
        group: row.group.clone(),
        destination,
        message,
        age,
    })))
}

/// Returns an id that every relay gives to each attempt of `row`, and to no other row.
///
/// The row's own id is not enough. It repeats after a failover, and in other databases.
fn send_id(row: &OutboxRow) -> String {
    let digest = Sha256::new()
        .chain_update(row.identity.id.to_be_bytes())
        .chain_update(row.identity.created_at.to_be_bytes())
        .chain_update(&row.message.headers)
        .chain_update(&row.message.body)
        .finalize();
    let half = digest.first_chunk().expect("the digest has 32 bytes");
    format!("{:032x}", u128::from_be_bytes(*half))
}
