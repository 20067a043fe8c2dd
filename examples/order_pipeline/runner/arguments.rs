//! Command-line options.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;

use crate::mail::Sink;

const ORDERS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/order_pipeline/sample/orders.csv"
);
const LINES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/order_pipeline/sample/order_lines.csv"
);

/// Turn CSV orders into confirmation e-mails and verify that no order is lost.
#[derive(Debug, Parser)]
#[command(name = "order_pipeline")]
pub(crate) struct Arguments {
    /// CSV file of orders. Default: the bundled sample.
    #[arg(long, value_name = "FILE", default_value = ORDERS, hide_default_value = true, requires = "lines")]
    pub orders: PathBuf,
    /// CSV file of order lines. Default: the bundled sample.
    #[arg(long, value_name = "FILE", default_value = LINES, hide_default_value = true, requires = "orders")]
    pub lines: PathBuf,
    /// Broker data directory. Reuse it with the same input to resume an interrupted run. Default: a
    /// temporary directory.
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Use this broker instead of an embedded one, for example `tcp://localhost:61616` or
    /// `failover:(URL,URL)`.
    #[arg(long, value_name = "URL", conflicts_with = "data")]
    pub url: Option<String>,
    /// The part of the pipeline that this process runs.
    #[arg(long, value_enum, default_value = "all", requires = "url")]
    pub role: Role,
    /// Directory for the e-mail files. Default: `target/order_pipeline/outbox`.
    #[arg(long, value_name = "DIR")]
    pub outbox: Option<PathBuf>,
    /// How to deliver the e-mails. Default: files.
    #[arg(long, value_enum)]
    pub sink: Option<Sink>,
    /// Send the e-mails to this SMTP server, for example `smtp://127.0.0.1:2525`. To keep a
    /// password out of the process list, set `SMTP_URL` and use `--sink smtp` instead.
    #[arg(long, value_name = "URL", conflicts_with = "sink")]
    pub smtp: Option<String>,
    /// Publish the input N times, with different order IDs each time.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub repeat: u32,
    /// Abort after this many seconds without progress. Should exceed the maximum e-mail retry delay
    /// of 30 s. Does not apply with `--console`, where you can pause the listeners.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    stall_timeout: u64,
    /// Serve the console, and stay up after the last order. Needs `--features console`.
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = "127.0.0.1:9464")]
    pub console: Option<String>,
    /// Print the summary as JSON.
    #[arg(long)]
    pub json: bool,
}

/// The part of the pipeline that this process runs when it uses a remote broker.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub(crate) enum Role {
    /// Publish the orders and process them.
    All,
    /// Publish the orders and wait until the workers have processed them.
    Publisher,
    /// Process orders until Ctrl-C or SIGTERM.
    Worker,
}

impl Arguments {
    pub(crate) fn uses_sample(&self) -> bool {
        self.orders.as_os_str() == ORDERS
    }

    pub(crate) fn stall_timeout(&self) -> Duration {
        if self.console.is_some() {
            return Duration::MAX;
        }
        Duration::from_secs(self.stall_timeout)
    }

    /// Returns the sink selected on the command line. `--smtp` implies the SMTP sink.
    pub(crate) fn sink(&self) -> Option<Sink> {
        self.sink.or(self.smtp.is_some().then_some(Sink::Smtp))
    }
}
