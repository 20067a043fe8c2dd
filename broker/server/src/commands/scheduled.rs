//! The `corriere scheduled` command, which manages scheduled messages.

use anyhow::Result;
use corriere::core::{Message, Schedule};
use corriere_broker_admin::model::{BrowsedMessage, ScheduleInfo};
use corriere_core::schedule::{DELIVERIES, NEXT_TIME, SUSPENDED};

use super::messages::{browse, preview};
use super::operations::{Filter, execute};
use crate::api::{Endpoint, encode};
use crate::terminal::Terminal;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    endpoint: Endpoint,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the destinations that have scheduled messages. This is the default command.
    List,
    /// Print the messages that are scheduled for a destination.
    Browse {
        /// Queue name, or `topic://NAME`.
        destination: String,
        /// Show only the messages that match this JMS selector.
        #[arg(long, short)]
        selector: Option<String>,
        /// Maximum number of messages to show.
        #[arg(long, short = 'n', default_value_t = 50)]
        limit: u64,
    },
    /// Cancel the future deliveries of scheduled messages.
    Cancel {
        /// Queue name, or `topic://NAME`.
        destination: String,
        #[command(flatten)]
        filter: Filter,
    },
}

impl Options {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let api = self.endpoint.client()?;
        match self.action.unwrap_or(Action::List) {
            Action::List => {
                let row = |it: &ScheduleInfo| vec![it.destination.clone(), it.messages.to_string()];
                terminal.table(
                    &api.get::<Vec<_>>("scheduled")?,
                    &["DESTINATION", "MESSAGES"],
                    row,
                )
            }
            Action::Browse {
                destination,
                selector,
                limit,
            } => browse(
                &api,
                &format!("scheduled/{}", encode(&destination)),
                selector.as_deref(),
                limit,
                |messages| {
                    terminal.table(
                        messages,
                        &[
                            "ID",
                            "NEXT DELIVERY",
                            "SCHEDULE",
                            "DELIVERIES",
                            "ENTRY",
                            "BODY",
                        ],
                        |it| row(it).unwrap_or_default(),
                    )
                },
            ),
            Action::Cancel {
                destination,
                filter,
            } => {
                terminal.confirm(&format!(
                    "cancel {} messages scheduled for {destination}",
                    filter.scope()
                ))?;
                execute(
                    &api,
                    &format!("scheduled/{}/purge", encode(&destination)),
                    &filter,
                    &filter.to_request(),
                    "Cancelled",
                    terminal,
                )
            }
        }
    }
}

fn row(entry: &BrowsedMessage) -> Option<Vec<String>> {
    let message = Message::try_from(entry.message.clone()).ok()?;
    let next = jiff::Timestamp::from_millisecond(message.property(NEXT_TIME).ok()??).ok()?;
    Some(vec![
        entry.message.id.clone()?,
        if message.properties().get(SUSPENDED).is_some() {
            "suspended".to_owned()
        } else {
            format!("{next:.0}")
        },
        Schedule::of(&message).ok()?.unwrap_or_default().to_string(),
        message.property(DELIVERIES).ok()??,
        entry.entry.clone(),
        preview(&entry.message),
    ])
}
