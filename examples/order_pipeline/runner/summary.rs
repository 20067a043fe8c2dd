//! The report printed at the end of a run.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Serialize, Serializer};

/// Pipeline statistics. Orders, e-mails and dead letters are counted independently, so they can be
/// cross-checked.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(crate) struct Summary {
    /// Number of messages sent to the `orders` queue, summed over all runs that used this data
    /// directory.
    pub orders: u64,
    /// Number of messages acknowledged on the `emails` queue, summed over all runs that used this
    /// data directory.
    pub emails: u64,
    /// Messages currently in the dead-letter queues.
    pub dead_letters: DeadLetters,
    /// Dead letters that an operator has deleted, or has sent as e-mails with a retry.
    #[serde(skip_serializing_if = "is_zero")]
    pub removed_letters: u64,
    /// Redeliveries during this run.
    pub redeliveries: u64,
    /// Duration of this run.
    pub seconds: f64,
    /// Orders published per second during this run.
    pub orders_per_s: f64,
    #[serde(skip)]
    pub outbox: Option<PathBuf>,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The number of dead letters in each error category. The JSON output contains only their sum.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct DeadLetters(BTreeMap<String, u64>);

impl Summary {
    /// Returns whether the number of orders equals the number of e-mails plus the number of dead
    /// letters, including the removed letters.
    pub(crate) fn is_balanced(&self) -> bool {
        self.orders == self.emails + self.dead_letters.count() + self.removed_letters
    }

    /// Prints the summary to stdout as a table or as JSON. `data` describes where the messages are
    /// stored.
    pub(crate) fn print(&self, json: bool, data: &dyn fmt::Display) -> io::Result<()> {
        let mut out = io::stdout().lock();
        if json {
            serde_json::to_writer(&mut out, self)?;
            writeln!(out)
        } else {
            writeln!(out, "{self}\n{:<28}{data}", "broker data")?;
            match &self.outbox {
                Some(outbox) => writeln!(out, "\nThe e-mails are in {}", outbox.display()),
                None => Ok(()),
            }
        }
    }
}

impl DeadLetters {
    /// Increments the counter for a dead letter's category. The category is the part of `cause`
    /// before the first colon.
    pub(crate) fn add(&mut self, cause: &str) {
        let category = cause
            .split_once(": ")
            .map_or(cause, |(category, _)| category);
        *self.0.entry(category.to_owned()).or_default() += 1;
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.values().sum()
    }
}

impl Serialize for DeadLetters {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(self.count())
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<28}{:>8}", "orders", self.orders)?;
        writeln!(f, "{:<28}{:>8}", "e-mails", self.emails)?;
        writeln!(f, "{:<28}{:>8}", "dead letters", self.dead_letters.count())?;
        for (category, count) in &self.dead_letters.0 {
            writeln!(f, "  {category:<26}{count:>8}")?;
        }
        if self.removed_letters > 0 {
            writeln!(f, "{:<28}{:>8}", "removed letters", self.removed_letters)?;
        }
        writeln!(f, "{:<28}{:>8}", "redeliveries", self.redeliveries)?;
        writeln!(f, "{:<28}{:>8.2}", "seconds", self.seconds)?;
        write!(f, "{:<28}{:>8.0}", "orders per second", self.orders_per_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(emails: u64) -> Summary {
        let mut dead_letters = DeadLetters::default();
        for cause in [
            "e-mail: `` is not a valid e-mail address",
            "e-mail: `x`",
            "total: 1.00: 2.00",
            "gone",
        ] {
            dead_letters.add(cause);
        }
        Summary {
            orders: 10,
            emails,
            dead_letters,
            removed_letters: 0,
            redeliveries: 1,
            seconds: 0.5,
            orders_per_s: 20.0,
            outbox: None,
        }
    }

    #[test]
    fn summary_is_balanced_only_if_orders_equal_emails_plus_dead_letters() {
        assert!(summary(6).is_balanced());
        assert!(!summary(5).is_balanced());
        assert!(!summary(7).is_balanced());
    }

    #[test]
    fn dead_letter_categories_appear_in_the_table_but_not_in_json() {
        let text = summary(6).to_string();
        let lines: Vec<_> = text
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>())
            .collect();
        assert_eq!(
            lines[2..6],
            [
                vec!["dead", "letters", "4"],
                vec!["e-mail", "2"],
                vec!["gone", "1"],
                vec!["total", "1"]
            ]
        );
        let json = serde_json::to_string(&summary(6)).unwrap();
        assert_eq!(
            json,
            r#"{"orders":10,"emails":6,"dead_letters":4,"redeliveries":1,"seconds":0.5,"orders_per_s":20.0}"#
        );
    }
}
