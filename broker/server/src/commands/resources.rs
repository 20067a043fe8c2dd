//! The `list` and `delete` commands for queues, topics, durable subscriptions and connections.

use anyhow::Result;
use clap::{Args, Subcommand};
use corriere_broker_admin::model::{
    AssignRequest, AssignResponse, ConnectionInfo, DestinationInfo, SubscriptionInfo,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use ureq::http::Method;

use crate::api::{Endpoint, encode};
use crate::terminal::Terminal;

/// A kind of broker resource that can be listed and deleted, such as a queue. The implementing type
/// holds the command-line arguments that identify one resource, and defines the table that `list`
/// prints.
pub(crate) trait Resource: Args {
    type Info: Serialize + DeserializeOwned;
    const HEADER: &[&str];
    /// The side effect of deleting the resource. It completes the confirmation prompt "delete KIND
    /// NAME and ...".
    const CONSEQUENCE: &str = "discard its messages";

    fn row(info: &Self::Info) -> Vec<String>;

    fn path_segments(&self) -> Vec<&str>;
}

#[derive(Debug, Args)]
pub(crate) struct Manage<R: Resource> {
    #[command(subcommand)]
    pub(super) action: Option<Action<R>>,
    #[command(flatten)]
    pub(super) endpoint: Endpoint,
}

#[derive(Debug, Subcommand)]
pub(super) enum Action<R: Resource> {
    /// List all entries. This is the default command.
    List,
    /// Delete one entry.
    Delete(R),
}

impl<R: Resource> Manage<R> {
    /// Runs the `list` or `delete` command. `kind` is the resource type in singular form, such as
    /// `queue`.
    pub(crate) fn run(self, kind: &str, terminal: Terminal) -> Result<()> {
        let api = self.endpoint.client()?;
        let Some(Action::Delete(resource)) = self.action else {
            return terminal.table(
                &api.get::<Vec<R::Info>>(&format!("{kind}s"))?,
                R::HEADER,
                R::row,
            );
        };
        let segments = resource.path_segments();
        let name = segments.join(":");
        terminal.confirm(&format!("delete {kind} {name} and {}", R::CONSEQUENCE))?;
        let path: Vec<_> = segments.into_iter().map(encode).collect();
        api.request(Method::DELETE, &format!("{kind}s/{}", path.join("/")), ())?;
        terminal.print(
            &json!({ "deleted": name }),
            format!("Deleted {kind} {name}."),
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct DestinationName {
    /// Name of the queue or topic, without a prefix.
    pub(super) name: String,
}

impl Resource for DestinationName {
    type Info = DestinationInfo;
    const HEADER: &[&str] = &[
        "NAME",
        "PENDING",
        "IN FLIGHT",
        "CONSUMERS",
        "IN/S",
        "OUT/S",
        "STALLED BY",
    ];

    fn row(info: &DestinationInfo) -> Vec<String> {
        vec![
            info.name.clone(),
            info.counts.pending.to_string(),
            info.counts.in_flight.to_string(),
            info.consumers.to_string(),
            format!("{:.0}", info.rates.enqueued),
            format!("{:.0}", info.rates.acknowledged),
            info.stalls
                .iter()
                .map(|stall| stall.reason.as_str())
                .collect::<Vec<_>>()
                .join(", "),
        ]
    }

    fn path_segments(&self) -> Vec<&str> {
        vec![&self.name]
    }
}

#[derive(Debug, Args)]
pub(crate) struct Subscriptions {
    #[command(subcommand)]
    action: Option<SubscriptionAction>,
    #[command(flatten)]
    endpoint: Endpoint,
}

#[derive(Debug, Subcommand)]
enum SubscriptionAction {
    #[command(flatten)]
    Manage(Action<SubscriptionName>),
    /// Assign a subscription and its messages to a user.
    Assign {
        #[command(flatten)]
        subscription: SubscriptionName,
        /// The new owner.
        #[arg(long, value_name = "USER")]
        to: String,
        /// The user who created the subscription. Omit this option if the broker had no users then.
        #[arg(long, value_name = "USER")]
        from: Option<String>,
    },
}

impl Subscriptions {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let action = match self.action {
            None => None,
            Some(SubscriptionAction::Manage(action)) => Some(action),
            Some(SubscriptionAction::Assign {
                subscription,
                to,
                from,
            }) => {
                let path = format!(
                    "subscriptions/{}/{}/assign",
                    encode(&subscription.client_id),
                    encode(&subscription.name)
                );
                let mut request = AssignRequest::default();
                request.user = to;
                request.previous_user = from;
                let assigned: AssignResponse = self.endpoint.client()?.post(&path, &request)?;
                let text = format!(
                    "The subscription is now {}:{}.",
                    assigned.client_id, assigned.name
                );
                return terminal.print(&assigned, text);
            }
        };
        Manage {
            action,
            endpoint: self.endpoint,
        }
        .run("subscription", terminal)
    }
}

#[derive(Debug, Args)]
pub(crate) struct SubscriptionName {
    /// Client id of the subscriber.
    client_id: String,
    /// Name of the subscription.
    name: String,
}

impl Resource for SubscriptionName {
    type Info = SubscriptionInfo;
    const HEADER: &[&str] = &[
        "CLIENT ID",
        "NAME",
        "TOPIC",
        "PENDING",
        "CONSUMERS",
        "OWNER",
        "SELECTOR",
    ];

    fn row(info: &SubscriptionInfo) -> Vec<String> {
        vec![
            info.client_id.clone(),
            info.name.clone(),
            info.topic.clone(),
            info.counts.pending.to_string(),
            info.consumers.to_string(),
            info.owner.clone().unwrap_or_default(),
            info.selector.clone().unwrap_or_default(),
        ]
    }

    fn path_segments(&self) -> Vec<&str> {
        vec![&self.client_id, &self.name]
    }
}

#[derive(Debug, Args)]
pub(crate) struct ConnectionNumber {
    /// Connection id, as shown by `corriere connections list`.
    id: String,
}

impl Resource for ConnectionNumber {
    type Info = ConnectionInfo;
    const HEADER: &[&str] = &[
        "ID",
        "ADDRESS",
        "PROTOCOL",
        "TLS",
        "USER",
        "CLIENT ID",
        "CONSUMERS",
        "SENT/S",
        "DISPATCHED/S",
    ];
    const CONSEQUENCE: &str = "disconnect its client";

    fn row(info: &ConnectionInfo) -> Vec<String> {
        vec![
            info.id.to_string(),
            info.remote_address.clone().unwrap_or_default(),
            info.protocol.clone(),
            info.tls.to_string(),
            info.user.clone().unwrap_or_default(),
            info.client_id.clone().unwrap_or_default(),
            info.consumers.to_string(),
            format!("{:.1}", info.send_rate),
            format!("{:.1}", info.dispatch_rate),
        ]
    }

    fn path_segments(&self) -> Vec<&str> {
        vec![&self.id]
    }
}
