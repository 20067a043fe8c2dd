//! The dead letters of the listeners, counted by their cause.

use axum::extract::Path;
use axum::{Extension, Json};
use corriere_container::service::{CauseGroup, Causes, State};
use serde_json::{Value, json};

use super::{ListenerPath, WithService};
use crate::error::ApiResult;

/// Returns the latest count of each listener, which can be a minute old if the listener has very
/// many dead letters.
pub(super) async fn list(Extension(service): WithService) -> Json<Vec<Value>> {
    let counts = service.counts().await;
    let describe = |listener: &str| match counts.of(listener).summary.as_deref() {
        Some(Ok(causes)) => {
            let mut described = describe(listener, causes);
            described["is_shared"] = json!(
                counts
                    .dead_letters_of(listener)
                    .is_some_and(|it| it.is_shared)
            );
            described
        }
        Some(Err(error)) => json!({ "listener": listener, "error": error }),
        None => json!({ "listener": listener }),
    };
    Json(
        service
            .registry
            .all()
            .iter()
            .map(|container| describe(container.listener().id))
            .collect(),
    )
}

/// Counts the dead letters of one listener again, and groups them by cause.
pub(super) async fn show(
    Extension(service): WithService,
    Path(ListenerPath { listener }): Path<ListenerPath>,
) -> ApiResult<Json<Value>> {
    let causes = service
        .api
        .listener(&listener)?
        .messages(State::Dead)
        .causes()
        .await?;
    Ok(Json(describe(&listener, &causes)))
}

fn describe(listener: &str, causes: &Causes) -> Value {
    let describe_group = |group: &CauseGroup| {
        let last_failed_at = group.last_failed_at.map(|time| time.0);
        json!({ "cause": group.cause, "count": group.messages, "last_failed_at": last_failed_at })
    };
    json!({
        "listener": listener,
        "can_list": causes.can_list,
        "queues": causes.queues.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "is_collected": causes.is_collected,
        "count": (causes.is_complete || causes.messages > 0).then_some(causes.messages),
        "is_complete": causes.is_complete,
        "groups": causes.groups.iter().map(describe_group).collect::<Vec<_>>(),
        "advice": causes.advice,
    })
}
