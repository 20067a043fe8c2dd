//! API endpoints for the filters of MQTT sessions and for retained messages.

use corriere_broker::internal::BrokerInternals;
use corriere_broker_net::security::Permission;
use corriere_core::Body;
use serde::Deserialize;

use crate::context::Caller;
use crate::error::ApiResult;
use crate::extract::{Json, Query};
use crate::model::{FilterInfo, RetainedInfo};

/// The length of a list. A fleet can have millions of filters and retained messages.
const MAX_ROWS: usize = 1_000;
const PREVIEW_BYTES: usize = 200;

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct FilterQuery {
    /// A part of the client id. Default: all clients.
    client: Option<String>,
}

#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct RetainedQuery {
    /// The start of the topic's JMS name, such as `sensors.hall`. Default: all topics.
    prefix: Option<String>,
}

/// Lists the first 1,000 filters of MQTT sessions, oldest session first.
#[utoipa::path(
    get, path = "/mqtt/filters", tag = "mqtt",
    params(FilterQuery),
    responses((status = 200, body = Vec<FilterInfo>)),
)]
pub(super) async fn list_filters(
    caller: Caller,
    Query(query): Query<FilterQuery>,
) -> ApiResult<Json<Vec<FilterInfo>>> {
    caller.require_monitor()?;
    let filters = caller
        .broker()
        .mailbox_filters(&query.client.unwrap_or_default(), MAX_ROWS);
    let filters = filters.into_iter().map(|it| FilterInfo {
        client_id: it.client_id.to_string(),
        connection: it.connection,
        topic: it.filter.topic.name().to_owned(),
        group: it.filter.group.as_deref().map(str::to_owned),
        collects_offline: it.filter.collects_offline,
    });
    Ok(Json(filters.collect()))
}

/// Lists the first 1,000 retained messages, in the order of their topics.
#[utoipa::path(
    get, path = "/mqtt/retained", tag = "mqtt",
    params(RetainedQuery),
    responses((status = 200, body = Vec<RetainedInfo>)),
)]
pub(super) async fn list_retained(
    caller: Caller,
    Query(query): Query<RetainedQuery>,
) -> ApiResult<Json<Vec<RetainedInfo>>> {
    caller.require_monitor()?;
    let retained = caller
        .broker()
        .retained_messages(&query.prefix.unwrap_or_default(), MAX_ROWS);
    let retained = retained.into_iter().map(|it| RetainedInfo {
        topic: it.topic.name().to_owned(),
        user: if it.user.is_empty() {
            None
        } else {
            Some(it.user.into_string())
        },
        size: it.size,
        expiration: it.expiration.map(|time| time.0),
        preview: match &it.message {
            Some(message) if caller.principal.may(Permission::Read, &it.topic) => {
                preview(message.body())
            }
            _ => None,
        },
    });
    Ok(Json(retained.collect()))
}

fn preview(body: &Body) -> Option<String> {
    let bytes: &[u8] = match body {
        Body::Text(Some(text)) => text.as_bytes(),
        Body::Bytes(bytes) => bytes.as_bytes(),
        _ => return None,
    };
    Some(String::from_utf8_lossy(&bytes[..bytes.len().min(PREVIEW_BYTES)]).into_owned())
}
