//! Groups dead-lettered messages by their failure cause.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corriere_broker_net::security::Permission;
use corriere_core::dead_letter::{SUBSCRIPTION, cause_group};
use corriere_core::{Message, Value};

use crate::context::Caller;
use crate::error::ApiResult;
use crate::extract::{Json, Path};
use crate::model::{DeadLetterGroup, DeadLetterSummary};

const MAX_EXAMINED_MESSAGES: u64 = 10_000;
const MAX_EXAMINED_BYTES: usize = 256 * 1024 * 1024;
/// The maximum number of original destinations reported for each failure cause. The same limit
/// applies to the names of subscriptions and listeners.
const MAX_NAMES: usize = 10;

/// Groups the first 10,000 messages of a dead-letter queue by failure cause.
///
/// Avoid polling this endpoint: it is expensive, because each request reads all of these messages.
#[utoipa::path(
    get, path = "/queues/{name}/causes", tag = "queues",
    responses((status = 200, body = DeadLetterSummary)),
)]
pub(super) async fn causes(
    caller: Caller,
    Path(name): Path<String>,
) -> ApiResult<Json<DeadLetterSummary>> {
    let mut cursor = caller.queue(&name, &[Permission::Read])?.browse();
    let mut groups: BTreeMap<String, DeadLetterGroup> = BTreeMap::new();
    let (mut examined, mut bytes, mut complete) = (0, 0, true);
    while examined < MAX_EXAMINED_MESSAGES
        && bytes < MAX_EXAMINED_BYTES
        && let Some(result) = cursor.next().await
    {
        examined += 1;
        complete &= result.is_ok();
        let Ok(message) = result else { continue };
        bytes += message.size();
        let group = groups.entry(cause_group(&message)).or_default();
        group.count += 1;
        add_name(
            &mut group.origins,
            text_property(&message, "dlqOriginalDestination"),
        );
        add_name(
            &mut group.subscriptions,
            text_property(&message, SUBSCRIPTION),
        );
        add_name(&mut group.listeners, text_property(&message, "dlqListener"));
        if let Some(Value::Long(time)) = message.properties().get("dlqTime") {
            group.last_failure = group.last_failure.max(u64::try_from(*time).ok());
        }
    }

    complete &= cursor.next().await.is_none();
    let mut groups: Vec<_> = groups
        .into_iter()
        .map(|(cause, group)| DeadLetterGroup { cause, ..group })
        .collect();
    groups.sort_by_key(|group| Reverse(group.count));
    Ok(Json(DeadLetterSummary {
        groups,
        examined,
        complete,
    }))
}

fn text_property<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.properties().get(name)?.as_str()
}

fn add_name(names: &mut Vec<String>, name: Option<&str>) {
    if let Some(name) =
        name.filter(|name| names.len() < MAX_NAMES && names.iter().all(|known| known != name))
    {
        names.push(name.to_owned());
    }
}
