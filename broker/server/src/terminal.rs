//! Human-readable and machine-readable output: tables, JSON, progress bars and confirmation
//! prompts.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use anyhow::{Result, ensure};
use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::json;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Terminal {
    /// Print results, errors and logs as JSON.
    #[arg(long, global = true, help_heading = "Output")]
    pub(crate) json: bool,
    /// Do not ask for confirmation.
    #[arg(long, short, global = true, help_heading = "Output")]
    yes: bool,
}

impl Terminal {
    /// Prints `value` as one line of JSON if `--json` is set, and `text` otherwise.
    pub(crate) fn print(self, value: &impl Serialize, text: impl Display) -> Result<()> {
        let mut out = io::stdout().lock();
        if self.json {
            writeln!(out, "{}", serde_json::to_string(value)?)?;
        } else if out.is_terminal() {
            // Names and bodies come from clients, which must not be able to send commands to the
            // terminal.
            let is_unsafe = |c: char| c.is_control() && c != '\n' && c != '\t';
            writeln!(out, "{}", text.to_string().replace(is_unsafe, "\u{fffd}"))?;
        } else {
            writeln!(out, "{text}")?;
        }
        Ok(out.flush()?)
    }

    /// Prints `items` as a JSON array, or as a table with one row per item.
    pub(crate) fn table<T: Serialize>(
        self,
        items: &[T],
        header: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) -> Result<()> {
        self.print(&items, format_table(items, header, row))
    }

    /// Asks the user to confirm `action`, such as "delete queue orders". Fails if the user
    /// declines, or if there is no terminal and `--yes` is not set.
    pub(crate) fn confirm(self, action: &str) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(
            io::stdin().is_terminal(),
            "this command would {action}; pass --yes to confirm"
        );
        write!(io::stderr(), "This command will {action}. Continue? [y/N] ")?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        ensure!(
            matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"),
            "cancelled; nothing was changed"
        );
        Ok(())
    }

    /// Prints a warning to standard error.
    pub(crate) fn warn(self, text: &str) {
        let line = if self.json {
            json!({ "warning": text }).to_string()
        } else {
            format!("warning: {text}")
        };
        _ = writeln!(io::stderr(), "{line}");
    }

    /// Prints an error and its causes to standard error.
    pub(crate) fn report(self, error: &anyhow::Error) {
        let mut text = error.to_string();
        for cause in error.chain().skip(1).map(ToString::to_string) {
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        let line = if self.json {
            json!({ "error": text }).to_string()
        } else {
            format!("error: {text}")
        };
        _ = writeln!(io::stderr(), "{line}");
    }
}

pub(crate) fn format_table<T>(
    items: &[T],
    header: &[&str],
    row: impl Fn(&T) -> Vec<String>,
) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(header.to_vec())
        .add_rows(items.iter().map(row));
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Shows a progress bar on standard error until the returned value is dropped. Shows a spinner
/// instead if `total` is `None`. Nothing is shown if standard error is not a terminal.
pub(crate) fn progress(activity: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{msg} {wide_bar} {percent}% ({eta} left)",
        ),
        None => (ProgressBar::new_spinner(), "{spinner} {msg} ({elapsed})"),
    };
    bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
    bar.enable_steady_tick(Duration::from_millis(100));
    bar.with_message(activity)
}
