//! Follows a message to the messages that its attempts have sent, and so on.

use std::collections::HashSet;

use super::model::{Attempt, Timeline, TimelineEntry};
use super::reader::Reader;
use crate::internal::ListenerContainerInternals;
use crate::service::components::ServiceComponents;
use crate::service::error::{Result, ServiceError};

const MAX_ENTRIES: usize = 200;
/// The number of attempts that are read for one message. It leaves room for the message's outputs.
const MAX_ATTEMPTS: usize = 100;
/// The number of outputs that are looked up. The outputs of failed attempts may add no entry.
const MAX_LOOKUPS: usize = 400;

pub(in crate::service) async fn timeline(
    components: &ServiceComponents,
    key: &str,
) -> Result<Timeline> {
    let listeners = components.member.listeners.all();
    let rings = listeners
        .iter()
        .filter_map(|it| it.settings().history.clone());
    let rings = Vec::from_iter(rings);
    if rings.is_empty() {
        let reason = "this program declares no listener that keeps a history; set `history`, for example to `\"24h\"`";
        return Err(ServiceError::Refused(reason.to_owned()));
    }
    let mut walk = Walk {
        reader: Reader::new(&components.locks, rings),
        visited: HashSet::new(),
        is_truncated: false,
    };

    let mut pending = walk.entries_of(key, None, 0).await?;
    pending.reverse();
    let mut entries = Vec::new();
    while entries.len() < MAX_ENTRIES
        && let Some(entry) = pending.pop()
    {
        if let Some(attempt) = &entry.attempt {
            let outputs = walk.outputs_of(attempt, entry.depth + 1).await?;
            pending.extend(outputs.into_iter().rev());
        }
        entries.push(entry);
    }

    let attempts = entries.iter().filter_map(|entry| entry.attempt.as_ref());
    let dropped_payloads = attempts
        .filter(|it| it.dropped_payload_bytes.is_some())
        .count();
    Ok(Timeline {
        is_truncated: walk.is_truncated || !pending.is_empty(),
        coverage: walk.reader.coverage(dropped_payloads as u64).await?,
        entries,
    })
}

/// The state of one timeline's search.
struct Walk<'a> {
    reader: Reader<'a>,
    /// The keys that have been looked up. Skipping them ends a cycle.
    visited: HashSet<String>,
    is_truncated: bool,
}

impl Walk<'_> {
    /// Returns an entry for each attempt at the message with `key`. A message that an attempt has
    /// sent to `destination` gets an entry even if it has no attempts.
    async fn entries_of(
        &mut self,
        key: &str,
        destination: Option<&str>,
        depth: usize,
    ) -> Result<Vec<TimelineEntry>> {
        if !self.visited.insert(key.to_owned()) {
            return Ok(Vec::new());
        }
        let mut attempts = self.reader.find(key, MAX_ATTEMPTS + 1).await?;
        if attempts.len() > MAX_ATTEMPTS {
            attempts.remove(0);
            self.is_truncated = true;
        }

        let entry = |attempt| TimelineEntry {
            depth,
            key: key.to_owned(),
            destination: destination.map(str::to_owned),
            attempt,
        };
        if attempts.is_empty() && destination.is_some() {
            return Ok(vec![entry(None)]);
        }
        Ok(attempts.into_iter().map(Some).map(entry).collect())
    }

    /// Returns the entries for the messages that `sender` has sent.
    async fn outputs_of(&mut self, sender: &Attempt, depth: usize) -> Result<Vec<TimelineEntry>> {
        let mut entries = Vec::new();
        for output in &sender.outputs {
            if self.visited.len() >= MAX_LOOKUPS || entries.len() >= MAX_ENTRIES {
                self.is_truncated = true;
                break;
            }
            let destination = Some(output.destination.as_str());
            let found = self.entries_of(&output.key, destination, depth).await?;
            if !output.is_doubtful || found.iter().any(|it| it.attempt.is_some()) {
                entries.extend(found);
            }
        }

        if sender.may_have_rolled_back() && entries.iter().all(|it| it.attempt.is_none()) {
            entries.clear();
        }
        Ok(entries)
    }
}
