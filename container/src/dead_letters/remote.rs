//! Has another instance retry the letters of a listener that this process does not run.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::Message;
use corriere_core::codec::message::{decode_message, encode_message};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::DeadLetters;
use super::error::{DeadLetterError, Problem};
use super::model::{Edit, Progress, Selection};
use super::run::{self, Order, Verb};
use super::service::Service;
use crate::listener_container::ContainerState;
use crate::service::RetryExecutor;

#[derive(Serialize, Deserialize)]
struct Request {
    selection: Selection,
    /// An encoded message with the edit's body and values, whose types JSON would lose.
    carrier: Vec<u8>,
    has_body: bool,
    /// The edited properties. Those that the carrier lacks are removed.
    properties: Vec<String>,
}

impl Request {
    fn new(selection: &Selection, edit: &Edit) -> Option<Self> {
        let mut message = Message::new(edit.body.clone().unwrap_or(corriere_core::Body::Empty));
        for (name, value) in &edit.properties {
            let properties = message.properties_mut_unchecked();
            match value {
                Some(value) => properties.set_unchecked(name.as_str(), value.clone()),
                None => _ = properties.remove(name),
            }
        }
        let mut carrier = Vec::new();
        encode_message(&mut carrier, &message)?;
        let properties = edit.properties.iter().map(|(name, _)| name.clone()).collect();
        Some(Self { selection: selection.clone(), carrier, has_body: edit.body.is_some(), properties })
    }

    fn decode(request: Value) -> Option<(Selection, Edit)> {
        let Self { selection, carrier, has_body, properties } = serde_json::from_value(request).ok()?;
        let message = decode_message(&carrier.into())?;
        let properties =
            properties.iter().map(|name| (name.clone(), message.properties().get(name.as_str()).cloned()));
        Some((
            selection,
            Edit { body: has_body.then(|| message.body().clone()), properties: properties.collect() },
        ))
    }
}

/// Runs `order` in this process, unless it is a retry and only another instance runs the listener.
pub(super) async fn run_anywhere(
    service: Arc<Service>,
    order: Order,
    stop: CancellationToken,
) -> Result<Progress, DeadLetterError> {
    let listener = order.listener.as_str();
    let is_stopped = service.container(listener)?.status().state == ContainerState::Stopped;
    if is_stopped
        && let Verb::Retry(edit) = &order.verb
        && let Some(instances) = service.instances.get()
    {
        let request = Request::new(&order.selection, edit);
        let request =
            request.ok_or_else(|| Problem::Invalid("the edit is too large".to_owned()).of(listener))?;
        let report = |progress: Value| {
            if let (Some(report), Ok(progress)) = (&order.report, serde_json::from_value(progress)) {
                report(progress);
            }
        };
        let unavailable = |reason: String| Problem::Unavailable(reason).of(listener);
        let answer = instances.retry_elsewhere(listener, json!(request), report, &stop).await;
        service.forget_summary(listener);
        if let Some(answer) = answer.map_err(|error| unavailable(error.to_string()))? {
            return serde_json::from_value(answer)
                .unwrap_or_else(|error| Err(unavailable(error.to_string())));
        }
    }
    run::run(service, order, stop).await
}

#[async_trait]
impl RetryExecutor for DeadLetters {
    async fn execute(
        &self,
        listener: &str,
        request: Value,
        progress: watch::Sender<Value>,
        stop: CancellationToken,
    ) -> Value {
        let result = match Request::decode(request) {
            Some((selection, edit)) => {
                let action =
                    self.action(listener, Verb::Retry(edit), selection).stop_on(stop.cancelled_owned());
                action.on_progress(move |so_far| _ = progress.send_replace(json!(so_far))).await
            }
            None => {
                Err(Problem::Refused("the instance that runs the listener has an older release".to_owned())
                    .of(listener))
            }
        };
        json!(result)
    }
}
