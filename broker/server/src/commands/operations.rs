//! `corriere purge`, `corriere move` and `corriere retry`.

use std::collections::HashSet;
use std::path::PathBuf;

use anyhow::{Result, bail, ensure};
use corriere_broker_admin::model::{
    EditRequest, MessageFilter, MoveRequest, OperationResult, TypedValue,
};
use serde::Serialize;

use super::Incomplete;
use super::messages::{body_data, open_input, parse_property, read_body};
use crate::api::{Api, Endpoint, queue_path};
use crate::terminal::{Terminal, progress};

#[derive(Debug, clap::Args)]
pub(crate) struct Filter {
    /// Include only the messages that match this JMS selector.
    #[arg(long, short, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    selector: Option<String>,
    /// Include only the message in this entry, as shown by `browse`; may be repeated.
    #[arg(long = "entry", value_name = "ENTRY", conflicts_with = "ids")]
    entries: Option<Vec<String>>,
    /// Include only the message with this id; may be repeated. If several messages have the id, the
    /// command lists their entries instead.
    #[arg(long = "id", value_name = "ID")]
    ids: Option<Vec<String>>,
    /// Include at most this many messages.
    #[arg(long, short = 'n')]
    limit: Option<u64>,
}

impl Filter {
    pub(super) fn to_request(&self) -> MessageFilter {
        let mut filter = MessageFilter::default();
        filter.selector = self.selector.clone();
        filter.entries = self.entries.clone();
        filter.ids = self.ids.clone();
        filter.limit = self.limit;
        filter
    }

    /// Returns how many messages must match, which is known only for ids or entries alone.
    fn expected_matches(&self) -> u64 {
        if self.selector.is_some() || self.limit.is_some() {
            return 0;
        }
        let names = self.entries.iter().chain(&self.ids).flatten();
        HashSet::<&String>::from_iter(names).len() as u64
    }

    /// Returns "all" or "the selected", to describe the affected messages in a confirmation prompt.
    pub(super) fn scope(&self) -> &'static str {
        if self.to_request() == MessageFilter::default() {
            "all"
        } else {
            "the selected"
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Selection {
    /// The queue to select messages from.
    queue: String,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Selection {
    pub(crate) fn purge(self, terminal: Terminal) -> Result<()> {
        terminal.confirm(&format!("delete {}", self.describe()))?;
        self.execute("purge", &self.filter.to_request(), "Deleted", terminal)
    }

    fn describe(&self) -> String {
        format!("{} messages in queue {}", self.filter.scope(), self.queue)
    }

    fn execute(
        &self,
        operation: &str,
        request: &impl Serialize,
        verb: &str,
        terminal: Terminal,
    ) -> Result<()> {
        let api = self.endpoint.client()?;
        let path = format!("{}/{operation}", queue_path(&self.queue)?);
        execute(&api, &path, &self.filter, request, verb, terminal)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Retry {
    #[command(flatten)]
    selection: Selection,
    /// Replace the body with this text.
    #[arg(
        long,
        value_name = "TEXT",
        group = "new_body",
        help_heading = "Editing one message"
    )]
    body: Option<String>,
    /// Replace the body with the content of this file, or of the standard input for `-`.
    #[arg(long, short, group = "new_body", help_heading = "Editing one message")]
    file: Option<PathBuf>,
    /// Make the message a bytes message instead of a text message.
    #[arg(long, requires = "new_body", help_heading = "Editing one message")]
    bytes: bool,
    /// Set a property; may be repeated. `NAME=VALUE` sets a string, and `NAME:=VALUE` sets a number
    /// or boolean.
    #[arg(long = "property", short, value_name = "NAME=VALUE", value_parser = parse_property)]
    #[arg(help_heading = "Editing one message")]
    properties: Vec<(String, TypedValue)>,
    /// Remove a property; may be repeated.
    #[arg(
        long = "remove-property",
        value_name = "NAME",
        help_heading = "Editing one message"
    )]
    removed: Vec<String>,
}

impl Retry {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let Self {
            selection,
            body,
            file,
            bytes,
            properties,
            removed,
        } = self;
        let has_body = body.is_some() || file.is_some();
        if !has_body && properties.is_empty() && removed.is_empty() {
            return selection.execute("retry", &selection.filter.to_request(), "Retried", terminal);
        }

        let Filter {
            selector,
            entries,
            ids,
            limit,
        } = &selection.filter;
        let mut request = EditRequest::default();
        match (selector, entries.as_deref(), ids.as_deref(), limit) {
            (None, Some([entry]), None, None) => request.entry = Some(entry.clone()),
            (None, None, Some([id]), None) => request.id = id.clone(),
            _ => bail!("an edit applies to one message; select it with a single --entry or --id"),
        }
        request.set_properties = properties.into_iter().collect();
        request.remove_properties = removed;
        if has_body {
            let content = read_body(open_input(body.as_deref(), file.as_deref())?, bytes)?;
            request.body = Some(body_data(content, bytes));
        }
        selection.execute("retry-edited", &request, "Edited and retried", terminal)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct Move {
    #[command(flatten)]
    selection: Selection,
    /// The target queue, or `topic://NAME`.
    to: String,
    /// Copy the messages instead of moving them.
    #[arg(long)]
    copy: bool,
}

impl Move {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let Self {
            selection,
            to,
            copy,
        } = self;
        if !copy {
            terminal.confirm(&format!("move {} to {to}", selection.describe()))?;
        }
        let mut request = MoveRequest::default();
        request.to = to;
        request.copy = copy;
        request.filter = selection.filter.to_request();
        selection.execute(
            "move",
            &request,
            if copy { "Copied" } else { "Moved" },
            terminal,
        )
    }
}

/// Posts an operation to `path` and prints its result. `verb` is the past-tense verb that starts
/// the printed summary.
pub(super) fn execute(
    api: &Api,
    path: &str,
    filter: &Filter,
    request: &impl Serialize,
    verb: &str,
    terminal: Terminal,
) -> Result<()> {
    let spinner = progress("Waiting for the broker", None);
    let result: OperationResult = api.post(path, request)?;
    drop(spinner);
    let mut summary = format!(
        "{verb} {} of {} matching message(s).",
        result.done, result.matched
    );
    if let Some(original) = &result.original {
        summary += "\nKeep the original until the edited message has succeeded:\n";
        summary += &serde_json::to_string(original)?;
    }
    terminal.print(&result, summary)?;
    let reasons: Vec<_> = [
        (
            filter
                .expected_matches()
                .saturating_sub(result.matched + result.unreadable),
            "named with --id or --entry were not found",
        ),
        (result.skipped, "were in flight or already consumed"),
        (
            result.without_destination,
            "had no original destination or no subscriber",
        ),
        (
            result.rejected_full,
            "were rejected because the store or the broker's memory is full",
        ),
        (
            result.denied,
            "were rejected because you lack write permission on their destination",
        ),
        (result.unreadable, "could not be read from the store"),
    ]
    .iter()
    .filter(|(count, _)| *count > 0)
    .map(|(count, reason)| format!("{count} message(s) {reason}"))
    .collect();
    ensure!(reasons.is_empty(), Incomplete(reasons.join("; ")));
    Ok(())
}
