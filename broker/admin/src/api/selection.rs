//! Decides which messages a [`MessageFilter`] selects.
//!
//! A message id does not identify a message in a queue. For example, a message that fails in two
//! subscriptions leaves two dead letters with one id. So ids are first resolved to *entries*, and
//! an operation then applies to those entries.

use std::collections::{HashMap, HashSet};

use corriere_broker::internal::{QueueAdminInternals, QueueCursorInternals};
use corriere_broker::{PendingMessage, QueueAdmin};
use corriere_broker_net::security::Permission;
use corriere_core::Message;
use corriere_core::dead_letter::{CLIENT_ID, SUBSCRIPTION, cause_group};

use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::parse_selector;
use crate::model::{Candidate, MessageFilter};

/// The maximum number of candidates that the refusal of an ambiguous id lists.
const MAX_CANDIDATES: usize = 20;

/// Limits `queue` to the filter's `entries` and `limit`, and to as many messages as it has `ids`.
/// An operation that removes messages must call [`resolve_ids`] first.
pub(super) fn narrow(mut queue: QueueAdmin, filter: &MessageFilter) -> QueueAdmin {
    if let Some(entries) = &filter.entries {
        queue = queue.with_entries(entries);
    }
    let id_count = filter.ids.as_ref().map(|ids| ids.len() as u64);
    let limit = id_count.into_iter().chain(filter.limit).min();
    queue.with_limit(limit.unwrap_or(u64::MAX))
}

/// Returns a predicate for the filter's `selector`, `cause` and `ids`.
pub(super) fn compile_filter(filter: MessageFilter) -> ApiResult<impl Fn(&Message) -> bool> {
    let selector = parse_selector(filter.selector.as_deref())?;
    let ids: Option<HashSet<String>> = filter.ids.map(HashSet::from_iter);
    Ok(move |message: &Message| {
        selector
            .as_ref()
            .is_none_or(|selector| selector.matches(message))
            && ids
                .as_ref()
                .is_none_or(|ids| ids_of(message).iter().any(|id| ids.contains(id)))
            && filter
                .cause
                .as_ref()
                .is_none_or(|cause| *cause == cause_group(message))
    })
}

/// Sets the filter's `entries` to the messages that its `ids` select, if it has ids. Returns the
/// number of unreadable messages that may hide a missing id.
///
/// Fails if an id selects more messages than the filter has occurrences of that id.
pub(super) async fn resolve_ids(
    caller: &Caller,
    queue: &QueueAdmin,
    filter: &mut MessageFilter,
) -> ApiResult<u64> {
    let Some(ids) = &filter.ids else {
        return Ok(0);
    };
    let matches = compile_filter(filter.clone())?;
    let may_read = caller.principal.may(Permission::Read, queue.destination());
    let mut candidates_by_id: HashMap<String, Vec<Candidate>> = HashMap::new();
    let (mut entries, mut unreadable) = (Vec::new(), 0);
    let mut cursor = narrow(queue.clone(), filter).candidates();
    // With more entries than ids, one of the ids is certain to be ambiguous.
    while entries.len() < ids.len() + MAX_CANDIDATES
        && let Some(result) = cursor.next_with_state().await
    {
        let Ok(pending) = result else {
            unreadable += 1;
            continue;
        };
        if !matches(&pending.message) {
            continue;
        }
        let candidate = describe(queue, &pending, may_read);
        for id in ids_of(&pending.message) {
            let candidates = candidates_by_id.entry(id).or_default();
            candidates.push(candidate.clone());
        }
        entries.push(candidate.entry);
    }

    let mut occurrences: HashMap<&str, usize> = HashMap::new();
    for id in ids {
        *occurrences.entry(id).or_default() += 1;
    }
    for id in ids {
        if let Some(mut candidates) = candidates_by_id.remove(id)
            && candidates.len() > occurrences[id.as_str()]
        {
            candidates.truncate(MAX_CANDIDATES);
            return Err(ApiError::ambiguous(id, candidates));
        }
    }

    let is_complete = entries.len() == ids.len();
    filter.entries = Some(entries);
    Ok(if is_complete { 0 } else { unreadable })
}

/// Returns the ids by which a filter can name `message`: its `id` and its `send_id`.
fn ids_of(message: &Message) -> Vec<String> {
    let headers = message.headers();
    let mut ids = Vec::from_iter(headers.preserved_id.as_deref().map(str::to_owned));
    ids.extend(headers.message_id.as_ref().map(ToString::to_string));
    ids.dedup();
    ids
}

fn describe(queue: &QueueAdmin, pending: &PendingMessage, may_read: bool) -> Candidate {
    let mut candidate = Candidate {
        entry: queue.entry_of(pending),
        ..Candidate::default()
    };
    if may_read {
        let text = |name| Some(pending.message.properties().get(name)?.as_str()?.to_owned());
        candidate.subscription = text(SUBSCRIPTION);
        candidate.client_id = text(CLIENT_ID);
    }
    candidate
}
