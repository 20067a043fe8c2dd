//! The `corriere` program: a standalone broker and the commands that operate it.

mod api;
mod commands;
mod input;
#[cfg(feature = "replication")]
mod member;
mod memory;
mod server;
mod signals;
mod terminal;

use std::io::{self, Write};
use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, Parser, Subcommand};
use corriere::observability::LogWriter;
use corriere_container::internal::LogWriterInternals;

use crate::commands::{
    Incomplete, backup, broker, destinations, export, messages, migrate, operations, perf,
    resources, scheduled, status, store, transactions, user,
};
use crate::terminal::Terminal;

const AFTER_HELP: &str = "\
Exit codes: 0 on success, 1 if the command ran but its result is incomplete (for example, no message arrived or
the store is corrupt), 2 on any other error, 3 if `cluster status` finds that the cluster cannot spare a member.";

/// Run and operate a Corriere message broker.
#[derive(Debug, Parser)]
#[command(name = "corriere", version, after_help = AFTER_HELP)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    terminal: Terminal,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the broker until it receives Ctrl-C or SIGTERM.
    Broker(broker::Options),
    /// Validate the broker's configuration and print the effective settings.
    Check(broker::Options),
    /// Translate an ActiveMQ configuration, or move the backlog of a running ActiveMQ.
    Migrate(migrate::Options),
    /// Inspect or change a replicated cluster.
    #[cfg(feature = "replication")]
    Cluster(commands::cluster::Options),
    /// Print a summary of a running broker: its load, its use of memory and disk, and its stalled
    /// queues.
    Status(status::Status),
    /// Send messages to a queue or topic.
    Send(messages::Send),
    /// Remove messages from a queue and print them.
    Receive(messages::Receive),
    /// Print the messages of a queue without removing them.
    Browse(messages::Browse),
    /// List, show, create, pause, resume or delete queues.
    Queues(destinations::Queues),
    /// List, show, create or delete topics.
    Topics(destinations::Topics),
    /// List or delete durable subscriptions, or assign them to a user.
    Subscriptions(resources::Subscriptions),
    /// List or close client connections.
    Connections(resources::Manage<resources::ConnectionNumber>),
    /// List the open consumers.
    Consumers(status::Consumers),
    /// List or resolve in-doubt XA transactions.
    Transactions(transactions::Options),
    /// Delete messages from a queue.
    Purge(operations::Selection),
    /// Move or copy messages to another destination.
    Move(operations::Move),
    /// Return dead letters to their original destinations, or edit one and return it.
    Retry(operations::Retry),
    /// List or cancel scheduled messages.
    Scheduled(scheduled::Options),
    /// Write a consistent backup of a running broker or cluster to a file.
    Backup(backup::Backup),
    /// Replace the message store of a stopped broker with a backup.
    Restore(backup::Restore),
    /// Write the queues and durable subscriptions of a running broker to a file.
    Export(export::Export),
    /// Add the contents of an exported file to a running broker.
    Import(export::Import),
    /// Inspect or repair the message store of a stopped broker.
    #[command(subcommand, after_help = store::AFTER_HELP)]
    Store(store::Command),
    /// Edit the broker's users file.
    User(user::Options),
    /// Measure the throughput and latency of an OpenWire broker.
    Perf(perf::Options),
    /// Print a shell completion script.
    Completions {
        /// The shell that will load the script.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    let Arguments { command, terminal } = Arguments::parse();
    let result = run(command, terminal);
    LogWriter::finish(2, || report(result, terminal))
}

fn report(result: Result<()>, terminal: Terminal) -> ExitCode {
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    if !is_closed_output(&error) {
        terminal.report(&error);
    }
    #[cfg(feature = "replication")]
    if error.is::<commands::cluster::Degraded>() {
        return ExitCode::from(3);
    }
    ExitCode::from(if error.is::<Incomplete>() { 1 } else { 2 })
}

/// Returns whether the reader of the output has left, as `head` does. Network errors have a context
/// or another type.
fn is_closed_output(error: &anyhow::Error) -> bool {
    let outermost = error
        .chain()
        .next()
        .and_then(|error| error.downcast_ref::<io::Error>());
    outermost.is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

fn run(command: Command, terminal: Terminal) -> Result<()> {
    match command {
        Command::Broker(options) => options.run(terminal),
        Command::Check(options) => options.check(terminal),
        Command::Migrate(options) => options.run(terminal),
        #[cfg(feature = "replication")]
        Command::Cluster(options) => options.run(terminal),
        Command::Status(command) => command.run(terminal),
        Command::Send(command) => command.run(terminal),
        Command::Receive(command) => command.run(terminal),
        Command::Browse(command) => command.run(terminal),
        Command::Queues(command) => command.run(terminal),
        Command::Topics(command) => command.run(terminal),
        Command::Subscriptions(command) => command.run(terminal),
        Command::Connections(command) => command.run("connection", terminal),
        Command::Consumers(command) => command.run(terminal),
        Command::Transactions(options) => options.run(terminal),
        Command::Purge(selection) => selection.purge(terminal),
        Command::Move(command) => command.run(terminal),
        Command::Retry(command) => command.run(terminal),
        Command::Scheduled(options) => options.run(terminal),
        Command::Backup(command) => command.run(terminal),
        Command::Restore(command) => command.run(terminal),
        Command::Export(command) => command.run(terminal),
        Command::Import(command) => command.run(terminal),
        Command::Store(command) => command.run(terminal),
        Command::User(options) => options.run(terminal),
        Command::Perf(options) => options.run(terminal),
        Command::Completions { shell } => {
            // The generator panics on a write error, so it writes to memory first.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "corriere", &mut script);
            Ok(io::stdout().write_all(&script)?)
        }
    }
}
