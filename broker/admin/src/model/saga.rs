//! The instances of an application's sagas.
//!
//! A status is `waiting` (for the start), `running`, `failing`, `completed` or `aborted`. A state is the name of the
//! enum variant that an instance is in, or an empty string if the saga's type is not an enum.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The number of a saga's instances with one status and state.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SagaCount {
    /// The name of the saga.
    pub saga: String,
    /// The status of the instances.
    pub status: String,
    /// The state of the instances.
    pub state: String,
    /// The number of instances.
    pub instances: u64,
    /// The longest time for which one of the instances has had the status, in seconds.
    pub oldest_seconds: u64,
}

/// The conditions that the listed instances of a saga meet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
#[non_exhaustive]
pub struct SagaQuery {
    /// `waiting`, `running`, `failing`, `completed` or `aborted`. Default: `running`.
    pub status: Option<String>,
    /// The name of the state. Default: any.
    pub state: Option<String>,
    /// The minimum time for which an instance has had the status, in seconds. Default: 0.
    pub min_age_seconds: Option<u64>,
}

/// An instance in a list.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SagaSummary {
    /// The instance's key. A key of more than 255 bytes is replaced by its hash.
    pub key: String,
    /// The name of the instance's state.
    pub state: String,
    /// The time for which the instance has had its status, in seconds.
    pub age_seconds: u64,
}

/// An instance with its data and its history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SagaInstance {
    /// `waiting`, `running`, `failing`, `completed` or `aborted`.
    pub status: String,
    /// The name of the instance's state.
    pub state: String,
    /// The stored state, as JSON text.
    pub data: String,
    /// The due time of each pending timeout, by method.
    pub timeouts: BTreeMap<String, u64>,
    /// The W3C trace context of the instance's start, if traces are exported.
    pub traceparent: Option<String>,
    /// The latest 32 events, oldest first.
    pub history: Vec<SagaEvent>,
}

/// An entry in the history of an instance.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct SagaEvent {
    /// The time of the event.
    pub at: u64,
    /// The saga's method, or an empty string for an operator's action.
    pub method: String,
    /// `started`, `handled`, `completed`, `early`, `queued`, `ignored`, `rejected`, `failed`, `retried` or `aborted`.
    pub outcome: String,
    /// The name of the state after the event.
    pub state: String,
    /// The error, or the reason why the message was ignored or rejected.
    pub detail: String,
}
