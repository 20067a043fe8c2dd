//! `corriere status` and `corriere consumers`.

use std::time::Duration;

use anyhow::{Result, ensure};
use corriere_broker_admin::model::{ConsumerInfo, DestinationInfo, Overview};
use indicatif::{HumanBytes, HumanDuration};
use serde_json::json;

use super::Incomplete;
use crate::api::{Api, Endpoint, query};
use crate::terminal::{Terminal, format_table};

/// The number of stalled destinations that the text output names.
const MAX_STALLED: usize = 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Status {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let api = self.endpoint.client()?;
        let overview: Overview = api.get("overview")?;
        let mut stalled = Vec::new();
        for kind in ["queue", "topic"] {
            for info in api.get::<Vec<DestinationInfo>>(&format!("{kind}s"))? {
                let reasons: Vec<_> = info
                    .stalls
                    .iter()
                    .map(|stall| stall.reason.as_str())
                    .collect();
                if !reasons.is_empty() {
                    stalled.push((format!("{kind}://{}", info.name), reasons));
                }
            }
        }

        let mut facts = summary(&overview);
        for (destination, reasons) in stalled.iter().take(MAX_STALLED) {
            facts.push(("Stalled", format!("{destination}: {}", reasons.join(", "))));
        }
        if stalled.len() > MAX_STALLED {
            facts.push((
                "Stalled",
                format!(
                    "{} more; see `corriere queues`",
                    stalled.len() - MAX_STALLED
                ),
            ));
        }
        let mut value = json!(overview);
        value["stalled"] = stalled
            .iter()
            .map(|(name, reasons)| json!({ "destination": name, "reasons": reasons }))
            .collect();
        terminal.print(&value, fact_lines(&facts))?;
        ensure!(
            overview.problems.is_empty(),
            Incomplete(overview.problems.join("; "))
        );
        Ok(())
    }
}

fn summary(overview: &Overview) -> Vec<(&'static str, String)> {
    let Overview {
        queues,
        topics,
        subscriptions,
        pending,
        in_flight,
        dead_letters,
        scheduled,
        rates,
        storage,
        ..
    } = overview;
    let mut facts = vec![
        (
            "Broker",
            format!("{}, version {}", overview.broker, overview.version),
        ),
        ("Uptime", duration(overview.uptime_seconds)),
        ("Listening on", overview.listen_urls.join(", ")),
        (
            "Clients",
            format!(
                "{} connection(s), {} consumer(s)",
                overview.connections, overview.consumers
            ),
        ),
        (
            "Destinations",
            format!(
                "{queues} queue(s), {topics} topic(s), {subscriptions} durable subscription(s)"
            ),
        ),
        (
            "Messages",
            format!(
                "{pending} pending, {in_flight} in flight, {dead_letters} dead letter(s), {scheduled} scheduled"
            ),
        ),
        (
            "Rates",
            format!(
                "{:.0}/s in, {:.0}/s out",
                rates.enqueued, rates.acknowledged
            ),
        ),
        (
            "Memory",
            usage(overview.memory_used, Some(overview.memory_limit)),
        ),
    ];
    if let Some(used) = storage.store_used {
        facts.push(("Store", usage(used, storage.store_limit)));
    }

    if let Some(used) = storage.temp_used {
        facts.push(("Temp storage", usage(used, storage.temp_limit)));
    }
    if let (Some(free), Some(size)) = (storage.disk_free, storage.disk_size) {
        facts.push(("Disk", format!("{} free of {}", bytes(free), bytes(size))));
    }

    if overview.members > 0 {
        facts.push((
            "Cluster",
            format!("{} members; see `corriere cluster`", overview.members),
        ));
    }
    facts
}

fn usage(used: u64, limit: Option<u64>) -> String {
    match limit {
        Some(limit) => {
            format!(
                "{} of {} ({} %)",
                bytes(used),
                bytes(limit),
                used.saturating_mul(100) / limit.max(1)
            )
        }
        None => format!("{} (no limit)", bytes(used)),
    }
}

pub(super) fn bytes(count: u64) -> String {
    HumanBytes(count).to_string()
}

pub(super) fn duration(seconds: u64) -> String {
    HumanDuration(Duration::from_secs(seconds)).to_string()
}

/// Formats one labelled value per line.
pub(super) fn fact_lines(facts: &[(&str, String)]) -> String {
    facts
        .iter()
        .map(|(label, value)| format!("{label:<16}{value}"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[derive(Debug, clap::Args)]
pub(crate) struct Consumers {
    /// Show only the consumers of this queue, or of `topic://NAME`.
    destination: Option<String>,
    #[command(flatten)]
    endpoint: Endpoint,
}

impl Consumers {
    pub(crate) fn run(self, terminal: Terminal) -> Result<()> {
        let consumers = consumers_of(&self.endpoint.client()?, self.destination.as_deref())?;
        terminal.print(&consumers, consumer_table(&consumers))
    }
}

pub(super) fn consumers_of(api: &Api, destination: Option<&str>) -> Result<Vec<ConsumerInfo>> {
    api.get(&format!(
        "consumers?{}",
        query(&[("destination", destination)])
    ))
}

pub(super) fn consumer_table(consumers: &[ConsumerInfo]) -> String {
    let header = [
        "CONNECTION",
        "DESTINATION",
        "SUBSCRIPTION",
        "PREFETCH",
        "CREDIT",
        "UNACKED",
        "DISPATCHED",
        "SELECTOR",
    ];
    format_table(consumers, &header, |it| {
        vec![
            it.connection.to_string(),
            it.destination.clone(),
            it.subscription.clone().unwrap_or_default(),
            it.prefetch
                .map_or_else(|| "pull".to_owned(), |prefetch| prefetch.to_string()),
            it.credit.to_string(),
            it.unacknowledged.to_string(),
            it.dispatched.to_string(),
            it.selector.clone().unwrap_or_default(),
        ]
    })
}
