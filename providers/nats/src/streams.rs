//! Finds and creates the streams that store the destinations. An existing stream is never changed.

use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::header::NATS_EXPECTED_STREAM;
use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::stream::{Config, Info, RetentionPolicy};
use bytes::Bytes;
use corriere_core::Destination;
use corriere_provider_kit::invalid_destination;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::timeout;

use crate::connection::{Connection, REPLY_TIMEOUT};
use crate::error::Failure;
use crate::names;

const CLUSTER_REPLICAS: usize = 3;
/// The name of a stream that does not exist, and a probe's stand-in for a wildcard.
const PROBE: &str = "corriere-probe";
/// Two probes must fit into the shortest send timeout.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns the streams that store any subject that matches `filter`.
pub(crate) async fn find(connection: &Connection, filter: &str) -> Result<Vec<String>, Failure> {
    #[derive(Deserialize)]
    struct Names {
        streams: Option<Vec<String>>,
    }

    let names: Names = connection
        .call("STREAM.NAMES", Some(json!({ "subject": filter })))
        .await?;
    Ok(names.streams.unwrap_or_default())
}

/// What a stream is declared for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Messages,
    DeadLetters,
}

/// Returns the name of the destination's stream, which is created if that is necessary and allowed.
pub(crate) async fn declare(
    connection: &Connection,
    destination: &Destination,
    purpose: Purpose,
) -> Result<String, Failure> {
    let stream = find_or_create(connection, destination, purpose).await?;
    connection.context.note_existing(destination);
    Ok(stream)
}

async fn find_or_create(
    connection: &Connection,
    destination: &Destination,
    purpose: Purpose,
) -> Result<String, Failure> {
    let endpoint = &connection.endpoint;
    let subject = endpoint.subjects.of(destination);
    // Decide this before the search, because a stream that another task creates after the search
    // would look like a deleted one.
    let may_create = match purpose {
        Purpose::Messages => connection.context.check_creation(destination),
        Purpose::DeadLetters => connection.context.check_own_creation(destination),
    };
    let streams = find(connection, &subject).await?;
    let reason = match (
        streams.as_slice(),
        endpoint.subjects.new_stream(destination),
    ) {
        ([stream], _) if is_too_narrow(connection, stream, destination).await? => {
            format!(
                "stream `{stream}` stores only a part of `{subject}`; replace it with one that stores all of it"
            )
        }
        ([stream], _) => return Ok(stream.clone()),
        ([], Some(_)) if destination.is_topic() && connection.context.options().creation.is_off => {
            format!(
                "no stream stores the subject `{subject}`, and `create_destinations` is `false`; to use your own subjects as \
             topics or for replies, set `nats.topicPrefix=` to the empty string"
            )
        }
        ([], Some((name, stored))) => {
            may_create?;
            if let Err(failure) = check_unclaimed(connection, destination).await {
                // The subscriber may be a stream that another process has just created.
                return find(connection, &subject).await?.pop().ok_or(failure);
            }
            let retention = if destination.is_topic() {
                RetentionPolicy::Interest
            } else {
                RetentionPolicy::WorkQueue
            };
            create(connection, &name, stored, retention).await?;
            return Ok(name);
        }
        ([], None) => {
            format!("no stream stores the subject `{subject}`, and `nats.topicPrefix` is empty")
        }
        _ => format!(
            "a listener reads one stream, but `{subject}` matches {}",
            streams.join(" and ")
        ),
    };
    Err(invalid_destination(destination, &reason).into())
}

/// Returns whether `stream` was created for a queue that is only a part of `destination`. The rest
/// would go to further streams, which the wildcard's consumer does not read.
async fn is_too_narrow(
    connection: &Connection,
    stream: &str,
    destination: &Destination,
) -> Result<bool, Failure> {
    if !destination.is_wildcard()
        || !names::is_queue_stream(stream)
        || stream == names::queue(destination)
    {
        return Ok(false);
    }
    let subject = connection.endpoint.subjects.of(destination);
    Ok(!config(connection, stream)
        .await?
        .subjects
        .iter()
        .any(|stored| names::covers(stored, &subject)))
}

/// Returns whether `stream` can get messages for `destination`.
pub(crate) async fn can_store(
    connection: &Connection,
    stream: &str,
    destination: &Destination,
) -> Result<bool, Failure> {
    // An account that does not import this request never gets an answer.
    let config = timeout(REPLY_TIMEOUT, config(connection, stream))
        .await
        .unwrap_or(Err(Failure::TimedOut))?;
    // Such a stream has messages on other subjects than those that it listens to.
    if config.mirror.is_some() || config.sources.is_some() || config.subject_transform.is_some() {
        return Ok(true);
    }
    let filters = connection.endpoint.subjects.filters(destination);
    Ok(filters.iter().any(|filter| {
        config
            .subjects
            .iter()
            .any(|stored| names::overlaps(stored, filter))
    }))
}

/// Returns the position of the newest message that `stream` has ever stored.
pub(crate) async fn last_position(connection: &Connection, stream: &str) -> Result<u64, Failure> {
    Ok(info(connection, stream).await?.state.last_sequence)
}

async fn config(connection: &Connection, stream: &str) -> Result<Config, Failure> {
    Ok(info(connection, stream).await?.config)
}

pub(crate) async fn info(connection: &Connection, stream: &str) -> Result<Box<Info>, Failure> {
    connection
        .call(&format!("STREAM.INFO.{stream}"), None)
        .await
}

/// Who receives what is published to a subject.
enum Audience {
    Nobody,
    Silent,
    Answering,
}

/// Fails if a core NATS service may be using the destination's subject. A stream would confirm each
/// of its requests, and its callers would take that for the reply.
async fn check_unclaimed(
    connection: &Connection,
    destination: &Destination,
) -> Result<(), Failure> {
    // These parts of the subject space are the provider's own, so a subscriber there only watches.
    let subject = connection.endpoint.subjects.of(destination);
    if subject.starts_with(names::DEFAULT_TOPIC_PREFIX) || subject.starts_with("DLQ.") {
        return Ok(());
    }

    let segments = subject.split('.').map(|segment| {
        if matches!(segment, "*" | ">") {
            PROBE
        } else {
            segment
        }
    });
    match probe(connection, Vec::from_iter(segments).join(".")).await? {
        Audience::Nobody => return Ok(()),
        // A service can be slow, or ignore the probe. Only a tool that watches every subject
        // explains the silence.
        Audience::Silent
            if matches!(
                probe(connection, connection.client.new_inbox()).await,
                Ok(Audience::Silent)
            ) =>
        {
            return Ok(());
        }
        Audience::Silent | Audience::Answering => {}
    }

    let reason = format!(
        "no stream stores the subject `{subject}`, and a core NATS service subscribes to it, whose callers a new stream \
         would answer; choose another name, or create the stream yourself"
    );
    Err(invalid_destination(destination, &reason).into())
}

/// Sends an empty request that no stream would store. NATS has no other way to ask for subscribers.
async fn probe(connection: &Connection, subject: String) -> Result<Audience, Failure> {
    let mut headers = HeaderMap::new();
    headers.insert(NATS_EXPECTED_STREAM, PROBE);
    let reply = connection
        .request(subject.into(), headers, Bytes::new())
        .await?;
    // A slow server must not pass for a silent subscriber.
    connection.round_trip().await?;
    match timeout(PROBE_TIMEOUT, reply.wait()).await {
        Ok(Ok(_)) => Ok(Audience::Answering),
        Ok(Err(Failure::NoResponders)) => Ok(Audience::Nobody),
        Ok(Err(Failure::TimedOut)) | Err(_) => Ok(Audience::Silent),
        Ok(Err(failure)) => Err(failure),
    }
}

async fn create(
    connection: &Connection,
    name: &str,
    subject: String,
    retention: RetentionPolicy,
) -> Result<(), Failure> {
    let replicas = connection.endpoint.replicas;
    // Schedules require the policy that discards old messages at a limit, so the stream must have
    // no limits.
    let mut config = Config {
        name: name.to_owned(),
        subjects: vec![subject, connection.endpoint.subjects.delayed(name, "*")],
        retention,
        num_replicas: replicas.unwrap_or(CLUSTER_REPLICAS),
        allow_message_schedules: true,
        ..Config::default()
    };
    let operation = format!("STREAM.CREATE.{name}");
    let mut result = connection
        .call::<IgnoredAny>(&operation, Some(json!(config)))
        .await;
    let is_single_server = result
        .as_ref()
        .is_err_and(|it| it.has_code(&[ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED]));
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

/// Returns the name of the destination's stream, and makes sure that it keeps a delayed message
/// until it is due.
pub(crate) async fn declare_for_delays(
    connection: &Connection,
    destination: &Destination,
) -> Result<String, Failure> {
    let stream = declare(connection, destination, Purpose::Messages).await?;
    let config = config(connection, &stream).await?;
    let subjects = &connection.endpoint.subjects;
    let subject = subjects.delayed(&stream, "*");
    if !config.allow_message_schedules
        || !config
            .subjects
            .iter()
            .any(|stored| names::covers(stored, &subject))
    {
        let reason = format!(
            "a delay needs `allow_msg_schedules` and the subject `{subject}` on stream `{stream}`; see `nats.delayPrefix`"
        );
        return Err(invalid_destination(destination, &reason).into());
    }

    // An interest stream confirms a schedule that matches no consumer, and then drops it.
    if config.retention == RetentionPolicy::Interest {
        let name = subjects.delay_consumer();
        let request = json!({
            "stream_name": stream,
            "config": { "durable_name": name, "filter_subject": subject, "ack_policy": "explicit" },
        });
        connection
            .call::<IgnoredAny>(&format!("CONSUMER.CREATE.{stream}.{name}"), Some(request))
            .await?;
    }
    Ok(stream)
}
