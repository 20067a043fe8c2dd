//! `corriere queues` and `corriere topics`.

use anyhow::Result;
use clap::{Args, Subcommand};
use corriere_broker_admin::model::DestinationInfo;
use serde_json::json;
use ureq::http::Method;

use super::resources::{self, DestinationName, Manage};
use super::status::{bytes, consumer_table, consumers_of, duration, fact_lines};
use crate::api::{Endpoint, encode, queue_path};
use crate::terminal::Terminal;

#[derive(Debug, Args)]
pub(crate) struct Topics {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    endpoint: Endpoint,
}

#[derive(Debug, Args)]
pub(crate) struct Queues {
    #[command(subcommand)]
    action: Option<QueueAction>,
    #[command(flatten)]
    endpoint: Endpoint,
}

#[derive(Debug, Subcommand)]
enum Action {
    #[command(flatten)]
    Manage(resources::Action<DestinationName>),
    /// Print the counters and the consumers, and the reason if messages are not flowing.
    Show(DestinationName),
    /// Create the destination unless it exists.
    Create(DestinationName),
}

#[derive(Debug, Subcommand)]
enum QueueAction {
    #[command(flatten)]
    Common(Action),
    /// Stop dispatching messages until the queue is resumed, even after a restart. Sends are still
    /// accepted.
    Pause(DestinationName),
    /// Resume a paused queue.
    Resume(DestinationName),
}

impl Topics {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        run("topic", self.action, self.endpoint, terminal)
    }
}

impl Queues {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let (name, is_paused) = match self.action {
            None => return run("queue", None, self.endpoint, terminal),
            Some(QueueAction::Common(action)) => {
                return run("queue", Some(action), self.endpoint, terminal);
            }
            Some(QueueAction::Pause(queue)) => (queue.name, true),
            Some(QueueAction::Resume(queue)) => (queue.name, false),
        };
        let (operation, verb) = if is_paused {
            ("pause", "Paused")
        } else {
            ("resume", "Resumed")
        };
        let api = self.endpoint.client()?.with_silence_limit();
        api.request(
            Method::POST,
            &format!("{}/{operation}", queue_path(&name)?),
            "",
        )?;
        terminal.print(
            &json!({ "name": name, "paused": is_paused }),
            format!("{verb} queue {name}."),
        )
    }
}

fn run(kind: &str, action: Option<Action>, endpoint: Endpoint, terminal: Terminal) -> Result<()> {
    match action {
        None => Manage::<DestinationName> {
            action: None,
            endpoint,
        }
        .run(kind, terminal),
        Some(Action::Manage(action)) => Manage {
            action: Some(action),
            endpoint,
        }
        .run(kind, terminal),
        Some(Action::Show(destination)) => show(kind, &destination.name, &endpoint, terminal),
        Some(Action::Create(DestinationName { name })) => {
            let api = endpoint.client()?.with_silence_limit();
            api.request(Method::PUT, &format!("{kind}s/{}", encode(&name)), "")?;
            terminal.print(
                &json!({ "created": name }),
                format!("The {kind} {name} exists."),
            )
        }
    }
}

fn show(kind: &str, name: &str, endpoint: &Endpoint, terminal: Terminal) -> Result<()> {
    let api = endpoint.client()?;
    let info: DestinationInfo = api.get(&format!("{kind}s/{}", encode(name)))?;
    let (counts, rates) = (&info.counts, &info.rates);
    let mut facts = vec![
        ("Name", info.name.clone()),
        (
            "Pending",
            format!("{} ({} in flight)", counts.pending, counts.in_flight),
        ),
        (
            "Oldest message",
            info.oldest_message_age_seconds
                .map_or_else(|| "none".to_owned(), duration),
        ),
        (
            "Enqueued",
            format!("{} ({:.0}/s)", counts.enqueued, rates.enqueued),
        ),
        (
            "Acknowledged",
            format!("{} ({:.0}/s)", counts.acknowledged, rates.acknowledged),
        ),
        ("Redelivered", counts.redelivered.to_string()),
        ("Dead-lettered", counts.dead_lettered.to_string()),
        ("Expired", counts.expired.to_string()),
        ("Dropped", counts.dropped.to_string()),
        ("Memory", bytes(info.memory_used)),
        ("Blocked sends", info.blocked_sends.to_string()),
        ("Consumers", info.consumers.to_string()),
    ];
    for stall in &info.stalls {
        facts.push((
            "Stalled by",
            format!("{}: {}", stall.reason.as_str(), stall.detail),
        ));
    }

    let mut text = fact_lines(&facts);
    if info.consumers > 0 && !terminal.json {
        let prefix = if info.temporary { "temp-" } else { "" };
        let consumers = consumers_of(&api, Some(&format!("{prefix}{kind}://{name}")))?;
        text = format!("{text}\n\n{}", consumer_table(&consumers));
    }
    terminal.print(&info, text)
}
