//! Finds and creates the streams that store the destinations. An existing stream is never changed.

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::stream::{Config, Info, RetentionPolicy};
use corriere_core::Destination;
use corriere_provider_kit::invalid_destination;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::connection::Connection;
use crate::error::Failure;
use crate::names;

const CLUSTER_REPLICAS: usize = 3;

/// Returns the streams that store any subject that matches `filter`.
pub(crate) async fn find(connection: &Connection, filter: &str) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Names {
        streams: Option<Vec<String>>,
    }

    let names: Names = connection.call("STREAM.NAMES", Some(json!({ "subject": filter }))).await?;
    Ok(names.streams.unwrap_or_default())
}

/// Returns the name of the destination's stream, which is created if necessary.
pub(crate) async fn declare(connection: &Connection, destination: &Destination) -> Result<String, Failure> {
    let endpoint = &connection.endpoint;
    let subject = endpoint.subjects.of(destination);
    let streams = find(connection, &subject).await?;
    let reason = match (streams.as_slice(), endpoint.subjects.new_stream(destination)) {
        ([stream], _) => return Ok(stream.clone()),
        ([], Some((name, stored))) if endpoint.creates_streams => {
            let retention =
                if destination.is_topic() { RetentionPolicy::Interest } else { RetentionPolicy::WorkQueue };
            create(connection, &name, stored, retention).await?;
            return Ok(name);
        }
        ([], Some(_)) => {
            format!("no stream stores the subject `{subject}`, and `nats.createStreams` is false")
        }
        ([], None) => format!("no stream stores the subject `{subject}`, and `nats.topicPrefix` is empty"),
        _ => format!("a subscription reads one stream, but `{subject}` matches {}", streams.join(" and ")),
    };
    Err(invalid_destination(destination, &reason).into())
}

async fn create(
    connection: &Connection,
    name: &str,
    subject: String,
    retention: RetentionPolicy,
) -> Result<(), Failure> {
    let replicas = connection.endpoint.replicas;
    // Schedules require the policy that discards old messages at a limit, so the stream must have no limits.
    let mut config = Config {
        name: name.to_owned(),
        subjects: vec![subject, names::delayed(name, "*")],
        retention,
        num_replicas: replicas.unwrap_or(CLUSTER_REPLICAS),
        allow_message_schedules: true,
        ..Config::default()
    };
    let operation = format!("STREAM.CREATE.{name}");
    let mut result = connection.call::<IgnoredAny>(&operation, Some(json!(config))).await;
    let is_single_server =
        result.as_ref().is_err_and(|it| it.has_code(&[ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED]));
    if is_single_server && replicas.is_none() {
        config.num_replicas = 1;
        result = connection.call(&operation, Some(json!(config))).await;
    }
    match result {
        // Another process may have created the stream in the meantime.
        Err(failure) if !failure.has_code(&[ErrorCode::STREAM_NAME_EXIST]) => Err(failure),
        _ => Ok(()),
    }
}

/// Returns the name of the destination's stream, and makes sure that it keeps a delayed message until it is due.
pub(crate) async fn declare_for_delays(
    connection: &Connection,
    destination: &Destination,
) -> Result<String, Failure> {
    let stream = declare(connection, destination).await?;
    let Info { config, .. } = connection.call::<Info>(&format!("STREAM.INFO.{stream}"), None).await?;
    let subject = names::delayed(&stream, "*");
    if !config.allow_message_schedules || !config.subjects.contains(&subject) {
        let reason =
            format!("a delay needs `allow_msg_schedules` and the subject `{subject}` on stream `{stream}`");
        return Err(invalid_destination(destination, &reason).into());
    }
    // An interest stream confirms a schedule that matches no consumer, and then drops it.
    if config.retention == RetentionPolicy::Interest {
        let name = "corriere-delayed";
        let request = json!({
            "stream_name": stream,
            "config": { "durable_name": name, "filter_subject": subject, "ack_policy": "explicit" },
        });
        connection.call::<IgnoredAny>(&format!("CONSUMER.CREATE.{stream}.{name}"), Some(request)).await?;
    }
    Ok(stream)
}
