//! Delegates the retry of dead letters to another instance, if this process does not run their
//! listener.

use std::sync::Weak;

use async_trait::async_trait;
use corriere_core::Message;
use corriere_core::codec::message::{decode_message, encode_message};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::error::Problem;
use super::letters::Letters;
use super::model::{Edit, LetterSelection};
use super::run::{self, LetterAction, LetterOperation};
use crate::listener_container::ContainerState;
use crate::service::error::Result;
use crate::service::instances::{Command, RetryExecutor};
use crate::service::model::Progress;

#[derive(Serialize, Deserialize)]
struct Request {
    selection: LetterSelection,
    /// An encoded message that carries the edit's body and property values. Plain JSON would lose
    /// their types.
    carrier: Vec<u8>,
    has_body: bool,
    /// The names of the edited properties. If `carrier` lacks one of these properties, the edit
    /// removes that property.
    properties: Vec<String>,
}

impl Request {
    fn new(selection: &LetterSelection, edit: &Edit) -> Option<Self> {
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
        let properties = edit
            .properties
            .iter()
            .map(|(name, _)| name.clone())
            .collect();
        Some(Self {
            selection: selection.clone(),
            carrier,
            has_body: edit.body.is_some(),
            properties,
        })
    }

    fn decode(request: Value) -> Option<(LetterSelection, Edit)> {
        let Self {
            selection,
            carrier,
            has_body,
            properties,
        } = serde_json::from_value(request).ok()?;
        let message = decode_message(&carrier.into())?;
        let properties = properties.iter().map(|name| {
            (
                name.clone(),
                message.properties().get(name.as_str()).cloned(),
            )
        });
        Some((
            selection,
            Edit {
                body: has_body.then(|| message.body().clone()),
                properties: properties.collect(),
            },
        ))
    }
}

/// How a retry in another instance has ended.
#[derive(Serialize, Deserialize)]
struct Answer {
    result: Result<Progress>,
    /// The last reported progress. If the retry has failed, this is the only record of how far it
    /// got.
    progress: Value,
}

/// Runs `action`, normally in this process. A retry is delegated to another instance if the
/// listener runs there but not in this process.
pub(in crate::service) async fn run_anywhere(
    letters: &Letters,
    action: LetterAction,
    stop: CancellationToken,
) -> Result<Progress> {
    let is_stopped = letters
        .member
        .listeners
        .get(&action.listener)?
        .status()
        .state
        == ContainerState::Stopped;
    if is_stopped && let LetterOperation::Retry(edit) = &action.operation {
        let answer = retry_elsewhere(letters, &action, edit, &stop).await;
        letters.forget_causes(&action.listener);
        if let Some(result) = answer.map_err(|problem| problem.of(&action.listener))? {
            return result;
        }
    }

    run::run(letters, action, stop).await
}

/// Asks an instance that runs the listener to do the retry, and returns its result. Returns `None`
/// if no instance runs the listener.
async fn retry_elsewhere(
    letters: &Letters,
    action: &LetterAction,
    edit: &Edit,
    stop: &CancellationToken,
) -> super::error::Result<Option<Result<Progress>>> {
    let request = Request::new(&action.selection, edit)
        .ok_or_else(|| Problem::Invalid("the edit is too large".to_owned()))?;

    let report = |progress: Value| {
        if let Ok(progress) = serde_json::from_value(progress) {
            (action.report)(progress);
        }
    };

    // An instance that has crashed stays listed for a while.
    while let Some(other) = letters
        .member
        .find_other(&action.listener, |it| it.state == ContainerState::Running)
        .await?
    {
        let command = Command::RetryDeadLetters {
            listener: other.listener,
            request: json!(request),
        };
        if let Some(answer) = letters
            .member
            .send_order(&other.instance, command, &report, stop)
            .await?
        {
            let Answer { result, progress } =
                serde_json::from_value(answer).map_err(anyhow::Error::from)?;
            report(progress);
            return Ok(Some(result));
        }
    }

    Ok(None)
}

/// Retries letters for the other instances.
#[derive(Debug)]
pub(in crate::service) struct Executor {
    pub(in crate::service) letters: Weak<Letters>,
    /// The tasks of the running retries. The application waits for them when it stops, so that a
    /// letter whose handler has succeeded is removed.
    pub(in crate::service) tasks: TaskTracker,
    pub(in crate::service) stopping: CancellationToken,
}

#[async_trait]
impl RetryExecutor for Executor {
    async fn execute(
        &self,
        listener: &str,
        request: Value,
        progress: watch::Sender<Value>,
        stop: CancellationToken,
    ) -> Value {
        let reported = progress.subscribe();
        let result = self.retry(listener, request, progress, stop).await;
        let progress = reported.borrow().clone();
        json!(Answer { result, progress })
    }
}

impl Executor {
    async fn retry(
        &self,
        listener: &str,
        request: Value,
        progress: watch::Sender<Value>,
        stop: CancellationToken,
    ) -> Result<Progress> {
        let refuse = |reason: &str| Err(Problem::Refused(reason.to_owned()).of(listener));
        let Some((selection, edit)) = Request::decode(request) else {
            return refuse("the instance that runs the listener has an older release");
        };
        let Some(letters) = self.letters.upgrade() else {
            return refuse("the instance that runs the listener has stopped");
        };

        let report = Box::new(move |so_far| _ = progress.send_replace(json!(so_far)));
        let action = LetterAction {
            listener: listener.to_owned(),
            operation: LetterOperation::Retry(edit),
            selection,
            report,
        };

        let own_stop = self.stopping.child_token();
        let _stop_when_dropped = own_stop.clone().drop_guard();
        let task_stop = own_stop.clone();
        let mut task = self
            .tasks
            .spawn(async move { run::run(&letters, action, task_stop).await });

        let ended = match stop.run_until_cancelled(&mut task).await {
            Some(ended) => ended,
            None => {
                own_stop.cancel();
                task.await
            }
        };
        ended.unwrap_or_else(|error| refuse(&error.to_string()))
    }
}
