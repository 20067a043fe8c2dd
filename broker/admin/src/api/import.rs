//! Restores a backup from a streamed request body.

use std::sync::Arc;

use axum::body::{Body, BodyDataStream};
use axum::http::StatusCode;
use corriere_broker::QueueAdmin;
use corriere_broker::internal::{BrokerInternals, QueueAdminInternals};
use corriere_core::provider::SHARED_CLIENT_ID;
use corriere_core::{AcknowledgeMode, ConsumerOptions, Destination, Message};
use futures_util::StreamExt;

use super::export::definition;
use crate::context::Caller;
use crate::error::{ApiError, ApiResult};
use crate::extract::{Json, parse_selector};
use crate::model::{EXPORT_VERSION, ImportResult, MessageData, Record, SubscriptionDefinition};

/// The maximum size of one line of an import. The limit is high so that the largest messages still
/// fit when encoded as JSON.
const MAX_LINE_BYTES: usize = 512 * 1024 * 1024;
const BATCH_BYTES: usize = 1024 * 1024;
const MAX_DUPLICATE_ID_BYTES: usize = 512;

/// Restores a backup produced by `/export`. Missing queues and durable subscriptions are created.
///
/// Imported messages keep their ids and are appended after any existing messages. An import is not
/// atomic. If it fails, the error reports the failing line and the number of messages already
/// imported.
#[utoipa::path(
    post, path = "/import", tag = "backup",
    request_body(content = Record, content_type = "application/x-ndjson"),
    responses((status = 200, body = ImportResult)),
)]
pub(super) async fn import(caller: Caller, body: Body) -> ApiResult<Json<ImportResult>> {
    Box::pin(receive(caller, Importer::default(), body)).await
}

/// Imports like `/import`, but rejects the destinations that `broker.auto_create` forbids clients
/// to create.
#[utoipa::path(
    post, path = "/import/declared", tag = "backup",
    request_body(content = Record, content_type = "application/x-ndjson"),
    responses((status = 200, body = ImportResult)),
)]
pub(super) async fn import_declared(caller: Caller, body: Body) -> ApiResult<Json<ImportResult>> {
    Box::pin(receive(
        caller,
        Importer {
            declared_only: true,
            ..Importer::default()
        },
        body,
    ))
    .await
}

async fn receive(
    caller: Caller,
    mut importer: Importer,
    body: Body,
) -> ApiResult<Json<ImportResult>> {
    // An import can set any header, including `JMSXUserID`.
    caller.require_admin()?;
    let mut chunks = body.into_data_stream();
    if let Err(error) = importer.run(&caller, &mut chunks).await {
        // Many clients read the response only after they have sent the whole request.
        while let Some(Ok(_)) = chunks.next().await {}
        let (line, count) = (importer.completed_lines + 1, importer.result.messages);
        return Err(ApiError::new(
            error.status,
            format!("line {line}: {error} ({count} messages were imported)"),
        ));
    }
    Ok(Json(importer.result))
}

#[derive(Default)]
struct Importer {
    declared_only: bool,
    completed_lines: u64,
    has_header: bool,
    has_end: bool,
    /// The queue or subscription into which the messages in `batch` will be imported.
    target: Option<QueueAdmin>,
    /// The messages and their duplicate ids.
    batch: Vec<(Message, Option<Arc<str>>)>,
    /// The retained messages of the batch, and their topics.
    retained: Vec<(Destination, Message)>,
    batch_bytes: usize,
    result: ImportResult,
}

impl Importer {
    async fn run(&mut self, caller: &Caller, chunks: &mut BodyDataStream) -> ApiResult<()> {
        let mut line = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk.map_err(ApiError::bad_request)?;
            let parts: Vec<_> = chunk.split_inclusive(|byte| *byte == b'\n').collect();
            for part in parts {
                if line.len() + part.len() > MAX_LINE_BYTES {
                    return Err(ApiError::new(
                        StatusCode::PAYLOAD_TOO_LARGE,
                        "the record exceeds 512 MiB",
                    ));
                }
                line.extend_from_slice(part);
                if part.ends_with(b"\n") {
                    self.apply(caller, &line).await?;
                    self.completed_lines += 1;
                    line.clear();
                }
            }
        }

        self.apply(caller, &line).await?;
        if self.has_end {
            Ok(())
        } else {
            Err(ApiError::bad_request(
                "the export is truncated: it has no `end` record",
            ))
        }
    }

    async fn apply(&mut self, caller: &Caller, line: &[u8]) -> ApiResult<()> {
        if line.trim_ascii().is_empty() {
            return Ok(());
        }
        let record = serde_json::from_slice(line)
            .map_err(|error| ApiError::bad_request(format!("invalid record: {error}")))?;
        if self.has_end || self.has_header == matches!(record, Record::Header { .. }) {
            return Err(ApiError::bad_request(
                "an export must start with one `header` and finish with one `end`",
            ));
        }

        if self.batch_bytes >= BATCH_BYTES
            || !matches!(
                record,
                Record::Message(_) | Record::Retained { .. } | Record::Transfer { .. }
            )
        {
            self.flush(caller).await?;
        }

        match record {
            Record::Header {
                version: EXPORT_VERSION,
                ..
            } => self.has_header = true,
            Record::Header { version, .. } => {
                return Err(ApiError::bad_request(format!(
                    "unsupported export version {version}"
                )));
            }
            Record::Omitted {
                prepared_branches,
                mqtt_subscriptions,
            } => {
                caller.audit.add("omitted_branches", prepared_branches);
                caller
                    .audit
                    .add("omitted_mqtt_subscriptions", mqtt_subscriptions);
            }
            Record::Unreadable { .. } => {}
            Record::Retained { topic, message } => {
                self.add_retained(caller, &topic, *message).await?;
            }
            Record::Queue { name, paused } => {
                let queue = Destination::queue(&name)?;
                if self.declared_only {
                    check_declared(caller, &queue).await?;
                }
                let is_new = caller.broker().counts(&queue).is_none();
                caller.broker().create_destination(&queue).await?;
                if is_new {
                    caller.broker().keep_queue(&queue).await?;
                }
                let target = caller.broker().queue(&name)?;
                if paused {
                    target.pause().await?;
                }
                self.target = Some(target);
                self.result.queues += 1;
            }
            Record::Subscription(subscription) => {
                create_subscription(caller, &subscription).await?;
                self.target = Some(
                    caller
                        .broker()
                        .subscription(&subscription.client_id, &subscription.name)?,
                );
                self.result.subscriptions += 1;
            }
            Record::Scheduled { destination } => {
                let destination: Destination = destination.parse()?;
                if self.declared_only {
                    check_declared(caller, &destination).await?;
                }
                self.target = Some(caller.broker().scheduled(&destination)?);
            }
            Record::Message(message) => self.add(*message, None)?,
            Record::Transfer {
                duplicate_id,
                message,
            } => {
                if !(1..=MAX_DUPLICATE_ID_BYTES).contains(&duplicate_id.len()) {
                    return Err(ApiError::bad_request(
                        "a `duplicate_id` must have 1 to 512 bytes",
                    ));
                }
                self.add(*message, Some(duplicate_id.into()))?;
            }
            Record::End { messages } if messages == self.result.messages => self.has_end = true,
            Record::End { messages } => {
                return Err(ApiError::bad_request(format!(
                    "the `end` record specifies {messages} messages"
                )));
            }
        }
        Ok(())
    }

    fn add(&mut self, data: MessageData, duplicate_id: Option<Arc<str>>) -> ApiResult<()> {
        if self.target.is_none() || data.id.is_none() {
            return Err(ApiError::bad_request(
                "a `message` needs an `id` and a preceding `queue` or `subscription`",
            ));
        }
        let message = Message::try_from(data)?;
        self.batch_bytes += message.size();
        self.batch.push((message, duplicate_id));
        Ok(())
    }

    async fn add_retained(
        &mut self,
        caller: &Caller,
        topic: &str,
        data: MessageData,
    ) -> ApiResult<()> {
        if data.id.is_none() {
            return Err(ApiError::bad_request("a `retained` message needs an `id`"));
        }
        if self.target.is_some() {
            // The last section has ended.
            self.flush(caller).await?;
            self.target = None;
        }
        let topic = Destination::topic(topic)?;
        if self.declared_only {
            check_declared(caller, &topic).await?;
        }
        let message = Message::try_from(data)?;
        self.batch_bytes += message.size();
        self.retained.push((topic, message));
        Ok(())
    }

    async fn flush(&mut self, caller: &Caller) -> ApiResult<()> {
        let (count, mut imported) = (self.retained.len() + self.batch.len(), 0);
        if let Some(target) = &self.target {
            imported += target
                .import_with_ids(std::mem::take(&mut self.batch))
                .await?;
        }
        if !self.retained.is_empty() {
            imported += caller
                .broker()
                .import_retained(std::mem::take(&mut self.retained))
                .await?;
        }
        self.batch_bytes = 0;
        self.result.messages += imported as u64;
        caller.audit.add("imported", &self.result);
        if imported < count {
            let reason = "the store is full or `broker.memory_limit` is reached";
            return Err(ApiError::new(StatusCode::INSUFFICIENT_STORAGE, reason));
        }
        Ok(())
    }
}

/// Fails if `destination` does not exist and a client may not create it. The broker checks this for
/// each new producer.
async fn check_declared(caller: &Caller, destination: &Destination) -> ApiResult<()> {
    if caller.broker().counts(destination).is_some() {
        return Ok(());
    }
    let factory = caller.context.connection_factory()?;
    let connection = factory.create_connection().await?;
    let session = connection.create_session(AcknowledgeMode::Client).await?;
    session.create_producer(Some(destination)).await?;
    Ok(connection.close().await?)
}

/// Creates a durable subscription unless it exists. An existing subscription is never replaced,
/// because that would delete its messages.
async fn create_subscription(caller: &Caller, wanted: &SubscriptionDefinition) -> ApiResult<()> {
    let SubscriptionDefinition {
        client_id, name, ..
    } = wanted;
    let topic = Destination::topic(&wanted.topic)?;
    if caller.broker().subscription(client_id, name).is_ok() {
        if caller
            .broker()
            .durable_subscriptions()
            .iter()
            .any(|existing| definition(existing) == *wanted)
        {
            return Ok(());
        }
        let reason = format!(
            "durable subscription `{name}` of client `{client_id}` exists with other settings"
        );
        return Err(ApiError::new(StatusCode::CONFLICT, reason));
    }

    let mut options = ConsumerOptions::default().with_no_local(wanted.no_local);
    options.selector = parse_selector(wanted.selector.as_deref())?;
    let connection = caller
        .context
        .connection_factory()?
        .with_client_id(client_id)
        .create_connection()
        .await?;
    let session = connection.create_session(AcknowledgeMode::Client).await?;
    if client_id == SHARED_CLIENT_ID {
        session
            .create_shared_durable_consumer_with(&topic, name, &options)
            .await?;
    } else {
        session
            .create_durable_consumer_with(&topic, name, &options)
            .await?;
    }
    Ok(connection.close().await?)
}
