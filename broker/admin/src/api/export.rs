//! The endpoint that streams an export of queues and durable subscriptions.

use std::collections::VecDeque;

use axum::BoxError;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use corriere_broker::internal::{BrokerInternals, QueueAdminInternals, QueueCursorInternals};
use corriere_broker::{BranchState, DestinationStatus, DurableSubscription, QueueCursor};
use corriere_broker_net::security::Permission;
use corriere_broker_store::StoreError;
use corriere_core::provider::{MAILBOX_TOPIC_PREFIX, SHARED_CLIENT_ID};
use corriere_core::{Destination, Message};

use super::selection::{compile_filter, narrow};
use crate::context::{Caller, missing};
use crate::error::{ApiError, ApiResult};
use crate::extract::{Path, Query};
use crate::model::{
    DestinationQuery, EXPORT_VERSION, MessageFilter, Record, SelectionQuery, SubscriptionDefinition,
};

const CHUNK_BYTES: usize = 64 * 1024;

/// Exports retained messages, and queues and durable subscriptions with their messages, as one JSON
/// record per line.
///
/// The export does not remove messages and omits temporary destinations. An `omitted` record counts
/// the prepared XA branches and the MQTT subscriptions, which only a backup contains. An
/// `unreadable` record takes the place of messages that are damaged in the store.
#[utoipa::path(
    get, path = "/export", tag = "backup",
    params(DestinationQuery),
    responses((status = 200, body = Record, content_type = "application/x-ndjson")),
)]
pub(super) async fn export(
    caller: Caller,
    Query(query): Query<DestinationQuery>,
) -> ApiResult<Response> {
    caller.audit.add("destination", &query.destination);
    let broker = caller.broker();
    let only: Option<Destination> = query.destination.map(|it| it.parse()).transpose()?;
    let schedules = broker.schedules();
    let retaining_topics = match &only {
        None => broker.retaining_topics(&Destination::topic(">")?),
        Some(topic) if topic.is_topic() && topic.is_physical() => broker.retaining_topics(topic),
        Some(_) => Vec::new(),
    };
    if let Some(destination) = &only {
        caller.require(Permission::Read, destination)?;
        let exists = broker.counts(destination).is_some()
            || !retaining_topics.is_empty()
            || schedules.iter().any(|(it, _)| it == destination);
        if !exists || destination.is_temporary() {
            return Err(missing(destination));
        }
    } else {
        caller.require_admin()?;
    }

    let is_included =
        |it: &Destination| !it.is_temporary() && only.as_ref().is_none_or(|only| only == it);
    let mut sections = VecDeque::new();
    for DestinationStatus {
        destination,
        is_paused,
        ..
    } in broker.status().destinations
    {
        if !destination.is_topic() && is_included(&destination) {
            let record = Record::Queue {
                name: destination.name().to_owned(),
                paused: is_paused,
            };
            sections.push_back((record, destination.to_string(), broker.browse(&destination)));
        }
    }

    let mut mqtt_subscriptions = 0;
    for subscription in broker
        .durable_subscriptions()
        .iter()
        .filter(|it| is_included(&it.topic))
    {
        if let Some(topic) = &only {
            caller.require(Permission::Admin, topic)?;
        }
        if belongs_to_mqtt(subscription) {
            mqtt_subscriptions += 1;
            continue;
        }
        let cursor = broker
            .subscription(&subscription.client_id, &subscription.name)?
            .browse();
        let source = format!(
            "subscription {} of client {}",
            subscription.name, subscription.client_id
        );
        sections.push_back((
            Record::Subscription(definition(subscription)),
            source,
            cursor,
        ));
    }

    for (destination, _) in schedules
        .iter()
        .filter(|(destination, _)| is_included(destination))
    {
        // A message that fires before its section is read is missing from the export, so these
        // sections come first.
        sections.push_front((
            Record::Scheduled {
                destination: destination.to_string(),
            },
            format!("the schedule of {destination}"),
            broker.scheduled(destination)?.browse(),
        ));
    }

    let mut exporter = Exporter::new(caller.clone(), sections);
    exporter.retaining_topics = retaining_topics.into();
    let prepared = broker
        .in_doubt_branches()
        .iter()
        .filter(|it| it.state == BranchState::Prepared)
        .count();
    if prepared > 0 || mqtt_subscriptions > 0 {
        exporter.preamble.push_back(Record::Omitted {
            prepared_branches: prepared as u64,
            mqtt_subscriptions,
        });
    }

    Ok(exporter.respond())
}

/// Exports some messages of a queue, such as the dead letters of one cause, in the format of
/// `/export`.
#[utoipa::path(
    get, path = "/queues/{name}/export", tag = "queues",
    params(("name" = String, Path), SelectionQuery),
    responses((status = 200, body = Record, content_type = "application/x-ndjson")),
)]
pub(super) async fn export_selection(
    caller: Caller,
    Path(name): Path<String>,
    Query(query): Query<SelectionQuery>,
) -> ApiResult<Response> {
    let queue = caller.queue(&name, &[Permission::Read])?;
    let filter = MessageFilter {
        selector: query.selector,
        cause: query.cause,
        entries: query.entry.clone().map(|entry| vec![entry]),
        ..MessageFilter::default()
    };
    caller.audit.add("filter", &filter);
    let queue = narrow(queue, &filter);
    if let Some(entry) = query.entry
        && queue.candidates().next().await.is_none()
    {
        return Err(ApiError::not_found(format!(
            "queue `{name}` has no message `{entry}`; browse the queue again"
        )));
    }

    // Importing a few messages must not pause their queue.
    let record = Record::Queue {
        name,
        paused: false,
    };
    let section = (record, queue.destination().to_string(), queue.candidates());
    let mut exporter = Exporter::new(caller, VecDeque::from([section]));
    exporter.matches = Box::new(compile_filter(filter)?);
    Ok(exporter.respond())
}

/// Returns whether `subscription` is an MQTT session or `$share` group. An import cannot create a
/// session, and a broker deletes a group that has no sessions when it restarts.
fn belongs_to_mqtt(subscription: &DurableSubscription) -> bool {
    let is_group = &*subscription.client_id == SHARED_CLIENT_ID
        && subscription.name.contains("$corriere.group.");
    is_group || subscription.topic.name().starts_with(MAILBOX_TOPIC_PREFIX)
}

pub(super) fn definition(subscription: &DurableSubscription) -> SubscriptionDefinition {
    SubscriptionDefinition {
        client_id: subscription.client_id.to_string(),
        name: subscription.name.to_string(),
        topic: subscription.topic.name().to_owned(),
        selector: subscription
            .selector
            .as_ref()
            .map(|selector| selector.as_str().to_owned()),
        no_local: subscription.no_local,
    }
}

/// Produces the records of an export on demand, so that a slow client does not make the broker
/// buffer them.
struct Exporter {
    caller: Caller,
    /// The records that precede the first section.
    preamble: VecDeque<Record>,
    /// The topics whose retained messages remain to be exported.
    retaining_topics: VecDeque<Destination>,
    /// The queues and subscriptions that remain to be exported. Each entry holds the record that
    /// starts the section, its name, and a cursor over its messages.
    sections: VecDeque<(Record, String, QueueCursor)>,
    cursor: Option<(String, QueueCursor)>,
    /// Selects the messages of the sections.
    matches: Box<dyn Fn(&Message) -> bool + Send>,
    messages: u64,
    is_finished: bool,
}

impl Exporter {
    fn new(caller: Caller, sections: VecDeque<(Record, String, QueueCursor)>) -> Self {
        let header = Record::Header {
            version: EXPORT_VERSION,
            broker: caller.broker().name().to_owned(),
            time: caller.context.now().0,
        };
        Self {
            caller,
            preamble: VecDeque::from([header]),
            retaining_topics: VecDeque::new(),
            sections,
            cursor: None,
            matches: Box::new(corriere_broker::all),
            messages: 0,
            is_finished: false,
        }
    }

    fn respond(self) -> Response {
        let body = Body::from_stream(futures_util::stream::try_unfold(self, Self::next_chunk));
        ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
    }

    async fn next_chunk(mut self) -> Result<Option<(Vec<u8>, Self)>, BoxError> {
        self.caller.recheck()?;
        let mut chunk = Vec::new();
        while !self.is_finished && chunk.len() < CHUNK_BYTES {
            let record = self
                .next_record()
                .await
                .inspect_err(|error| tracing::error!(%error, "export aborted"))?;
            serde_json::to_writer(&mut chunk, &record)?;
            chunk.push(b'\n');
        }
        Ok((!chunk.is_empty()).then_some((chunk, self)))
    }

    async fn next_record(&mut self) -> Result<Record, BoxError> {
        if let Some(record) = self.preamble.pop_front() {
            return Ok(record);
        }
        while let Some((source, cursor)) = &mut self.cursor
            && let Some(result) = cursor.next_with_state().await
        {
            let message = match result {
                Ok(pending) => pending.message,
                Err(error) => return unreadable(source.clone(), error),
            };
            if (self.matches)(&message) {
                self.messages += 1;
                return Ok(Record::Message(Box::new(message.as_ref().into())));
            }
        }

        if let Some((source, cursor)) = self.cursor.take()
            && let messages @ 1.. = cursor.unreachable()
        {
            let reason =
                "their index page is damaged; `corriere store repair` can recover them".to_owned();
            return Ok(Record::Unreadable {
                source,
                messages,
                reason,
            });
        }
        if let Some((record, source, cursor)) = self.sections.pop_front() {
            self.cursor = Some((source, cursor));
            return Ok(record);
        }

        // These come last, so that an import has restored the queues before it can reach a limit on
        // retained messages.
        while let Some(topic) = self.retaining_topics.pop_front() {
            match self.caller.broker().load_retained(&topic).await {
                Ok(Some(message)) => {
                    self.messages += 1;
                    let message = Box::new(message.as_ref().into());
                    return Ok(Record::Retained {
                        topic: topic.name().to_owned(),
                        message,
                    });
                }
                Ok(None) => {}
                Err(error) => return unreadable(topic.to_string(), error),
            }
        }

        self.is_finished = true;
        Ok(Record::End {
            messages: self.messages,
        })
    }
}

/// Returns the record for a message of `source` that could not be loaded, or the error if it is not
/// the message's fault.
fn unreadable(source: String, error: StoreError) -> Result<Record, BoxError> {
    match error {
        StoreError::Corrupt { .. } | StoreError::Io(_) => Ok(Record::Unreadable {
            source,
            messages: 1,
            reason: error.to_string(),
        }),
        other => Err(other.into()),
    }
}
