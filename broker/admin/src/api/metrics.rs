//! The Prometheus endpoint.
//!
//! Metrics are computed from a snapshot of the broker on each scrape, so they add no overhead to
//! sending or receiving. For the same reason, a destination's time series disappear as soon as the
//! destination is deleted.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use corriere_broker::internal::{BrokerInternals, DESTINATION_COUNTERS, DESTINATION_GAUGES};
use corriere_broker::{
    BranchState, BranchStatus, BrokerStatus, DestinationStatus, DurableSubscription,
};
use corriere_broker_net::tls::ServerTls;
use corriere_broker_store::fs::{FSYNC_LATENCY, Latency};
use corriere_core::internal::ClockInternals;
use corriere_core::log::DROPPED_LINES;
use corriere_core::{Clock, DiscardReason};

use super::destinations::describe;
use crate::application::BridgeMetrics;
use crate::context::Caller;
use crate::model::{MemberInfo, QuotaInfo};

/// The number of destinations, and of durable subscriptions, that have series. Clients choose their
/// names.
const MAX_NAMED: usize = 1_000;
/// The number of quotas that the metrics report. External logins can supply any number of user
/// names.
const MAX_QUOTA_SERIES: usize = 500;
/// The number of prepared XA branches that the metrics name.
const MAX_BRANCH_SERIES: usize = 20;
/// The age from which a prepared XA branch is named. Otherwise every scrape of a busy broker would
/// create series.
const MIN_BRANCH_AGE_SECONDS: u64 = 60;

/// Returns the metrics of the broker in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "monitoring", responses((status = 200, body = String)))]
pub(super) async fn metrics(caller: Caller) -> Response {
    let (context, status, mut text) = (&caller.context, caller.status(), Exposition::default());
    let storage = context.disk.read(&status).await;
    let paused = status.destinations.iter().filter(|it| it.is_paused).count() as u64;
    let oldest = status
        .destinations
        .iter()
        .filter(|it| !it.is_dead_letter_queue);
    let oldest = oldest
        .filter_map(|it| it.oldest_message_age)
        .max()
        .unwrap_or_default();
    let info = labels(&[
        ("broker", context.broker.name()),
        ("version", env!("CARGO_PKG_VERSION")),
    ]);
    text.add("broker_info", "The broker name and version.", [(info, 1)]);
    let scheduled: u64 = caller.schedules().iter().map(|it| it.messages).sum();
    for (name, help, value) in [
        (
            "uptime_seconds",
            "Time since the broker started.",
            context.started.elapsed().as_secs(),
        ),
        (
            "memory_used_bytes",
            "Size of the messages in memory.",
            status.memory_used,
        ),
        (
            "memory_limit_bytes",
            "The value of broker.memory_limit.",
            status.memory_limit,
        ),
        (
            "store_full",
            "Whether the store is rejecting new messages.",
            status.store_full.is_some().into(),
        ),
        (
            "connections",
            "Open connections.",
            status.connections as u64,
        ),
        (
            "scheduled_messages",
            "Messages that await their scheduled delivery.",
            scheduled,
        ),
        (
            "paused_queues",
            "Queues that an operator has paused.",
            paused,
        ),
        (
            "oldest_message_age_seconds",
            "Age of the oldest message that is not a dead letter.",
            oldest.as_secs(),
        ),
    ] {
        text.add(&format!("broker_{name}"), help, [("", value)]);
    }
    for (name, help, value) in [
        (
            "store_used_bytes",
            "Size of the journal, including the space that it reserves.",
            storage.store_used,
        ),
        (
            "store_limit_bytes",
            "The value of broker.store.store_limit.",
            storage.store_limit,
        ),
        (
            "temp_used_bytes",
            "The part of broker.temp_limit that spilled messages use.",
            storage.temp_used,
        ),
        (
            "temp_limit_bytes",
            "The value of broker.temp_limit.",
            storage.temp_limit,
        ),
        (
            "disk_free_bytes",
            "Available space on the file system of the data directory.",
            storage.disk_free,
        ),
        (
            "disk_size_bytes",
            "Size of the file system of the data directory.",
            storage.disk_size,
        ),
    ] {
        text.add(
            &format!("broker_{name}"),
            help,
            value.map(|value| ("", value)),
        );
    }
    let branches = context.broker.in_doubt_branches();
    let prepared = branches
        .iter()
        .filter(|it| it.state == BranchState::Prepared)
        .count() as u64;
    text.add(
        "broker_in_doubt_branches",
        "Prepared XA branches that await a decision.",
        [("", prepared)],
    );
    if caller.principal.is_monitor() {
        let totals = DiscardReason::ALL
            .iter()
            .map(|it| (labels(&[("reason", it.name())]), it.total()));
        text.add(
            "discarded_messages_total",
            "Messages dropped without being consumed or dead-lettered.",
            totals,
        );
        add_branches(&mut text, &caller, &branches);
        add_environment(&mut text, &caller);
        add_bridges(
            &mut text,
            &context
                .application
                .as_ref()
                .map_or_default(|it| it.bridges()),
        );
        add_members(&mut text, &caller.members());
    }
    let mut by_protocol = BTreeMap::new();
    for connection in context.broker.connections() {
        *by_protocol
            .entry(connection.peer.map_or("vm", |peer| peer.protocol))
            .or_default() += 1;
    }
    let by_protocol = by_protocol
        .into_iter()
        .map(|(name, count)| (labels(&[("protocol", name)]), count));
    text.add(
        "protocol_connections",
        "Open connections that use the protocol.",
        by_protocol,
    );

    // Temporary destinations have unique names, so they would create an unbounded number of series.
    let mut named: Vec<_> = status
        .destinations
        .iter()
        .filter(|it| !it.destination.is_temporary())
        .collect();
    named.sort_by_cached_key(|it| {
        Reverse((
            needs_attention(&status, it),
            it.stats.pending,
            it.stats.total_in(),
        ))
    });
    let omitted = truncate(&mut named);
    text.add(
        "broker_omitted_destinations",
        "Destinations that have no series.",
        [("", omitted)],
    );
    let destinations: Vec<_> = named
        .iter()
        .map(|it| (destination_labels(it), describe(context, it)))
        .collect();
    add_destinations(&mut text, &named);
    let dead_letters = destinations
        .iter()
        .filter(|(_, it)| it.dead_letter_queue && !it.suppressed_duplicates)
        .map(|(labels, it)| (labels, it.counts.pending));
    text.add(
        "destination_dead_letters",
        "Messages in a dead-letter queue.",
        dead_letters,
    );
    let stalls = destinations.iter().flat_map(|(labels, it)| {
        it.stalls
            .iter()
            .map(move |stall| (format!("{labels},reason=\"{}\"", stall.reason.as_str()), 1))
    });
    text.add(
        "destination_stalled",
        "Present while the destination is stalled for the given reason.",
        stalls,
    );

    add_scrubbing(&mut text, &status, &named);

    let mut subscriptions = caller.subscriptions();
    subscriptions.sort_by_key(|it| Reverse(it.counts.pending));
    let omitted = truncate(&mut subscriptions);
    text.add(
        "broker_omitted_subscriptions",
        "Durable subscriptions that have no series.",
        [("", omitted)],
    );
    let pending = subscriptions
        .iter()
        .map(|it| (subscription_labels(it), it.counts.pending));
    text.add(
        "subscription_pending_messages",
        "Messages in the durable subscription.",
        pending,
    );
    let active = subscriptions
        .iter()
        .map(|it| (subscription_labels(it), it.is_active.into()));
    text.add(
        "subscription_active",
        "Whether the durable subscription has a consumer.",
        active,
    );

    let mut quotas = super::quotas::visible_to(&caller);
    quotas.retain(|it| it.used > 0);
    quotas.sort_by_key(|it| Reverse(it.used.saturating_mul(1_000_000) / it.limit.max(1)));
    quotas.truncate(MAX_QUOTA_SERIES);
    let used = quotas.iter().map(|it| (quota_labels(it), it.used));
    text.add(
        "quota_used",
        "The part of a user's quota that is in use.",
        used,
    );
    text.add(
        "quota_limit",
        "The limit of a user's quota.",
        quotas.iter().map(|it| (quota_labels(it), it.limit)),
    );

    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        text.0,
    )
        .into_response()
}

/// Returns whether an alert depends on the destination's series, however few messages it has.
fn needs_attention(broker: &BrokerStatus, status: &DestinationStatus) -> bool {
    status.blocked_sends > 0
        || (status.is_dead_letter_queue && status.stats.pending > 0)
        || broker
            .scrub
            .as_ref()
            .is_some_and(|it| it.damaged_messages.contains_key(&status.destination))
}

/// Keeps the first [`MAX_NAMED`] items, and returns the number of the others.
fn truncate<T>(items: &mut Vec<T>) -> u64 {
    let omitted = items.len().saturating_sub(MAX_NAMED);
    items.truncate(MAX_NAMED);
    omitted as u64
}

fn add_branches(text: &mut Exposition, caller: &Caller, branches: &[BranchStatus]) {
    let ages = branches
        .iter()
        .filter(|it| it.state == BranchState::Prepared)
        .map(|it| {
            let age = match it.prepared_at {
                Some(time) => caller.context.now().since(time),
                None => caller.context.started.elapsed(),
            };
            (labels(&[("xid", &it.xid.to_string())]), age.as_secs())
        });
    let oldest = ages
        .filter(|(_, age)| *age >= MIN_BRANCH_AGE_SECONDS)
        .take(MAX_BRANCH_SERIES);
    text.add(
        "branch_in_doubt_seconds",
        "Time since the XA branch was prepared or recovered.",
        oldest,
    );
}

fn add_environment(text: &mut Exposition, caller: &Caller) {
    let network = &caller.context.network;
    for (name, help, value) in [
        (
            "clock_steps_total",
            "Steps of the system clock by a second or more.",
            Clock::system_steps(),
        ),
        (
            "log_dropped_lines_total",
            "Log lines that could not be written.",
            DROPPED_LINES.load(Ordering::Relaxed),
        ),
        (
            "logins_waiting",
            "Logins that wait for their password check.",
            network.waiting_logins() as u64,
        ),
        (
            "logins_overflowed_total",
            "Logins refused because too many were waiting.",
            network.overflowed_logins(),
        ),
        (
            "logins_failed_total",
            "Logins whose credentials were not accepted.",
            network.failed_logins(),
        ),
        (
            "connections_refused_total",
            "Connections refused by a limit or in the TLS handshake.",
            network.refused_connections(),
        ),
        (
            "stomp_late_acks_total",
            "ACK and NACK frames ignored after their UNSUBSCRIBE.",
            network.late_acknowledgements(),
        ),
    ] {
        text.add(name, help, [("", value)]);
    }

    let expiry = network
        .tls()
        .and_then(ServerTls::expiry)
        .map(|time| ("", time));
    text.add(
        "certificate_expiry_timestamp_seconds",
        "When broker.tls.certificate expires.",
        expiry,
    );
    text.add_histogram(
        "fsync_duration_seconds",
        "Time that an fsync of a file took.",
        &FSYNC_LATENCY,
    );
}

fn add_destinations(text: &mut Exposition, named: &[&DestinationStatus]) {
    let labelled = Vec::from_iter(named.iter().map(|it| (destination_labels(it), *it)));
    let mut add = |name, help, read: &dyn Fn(&DestinationStatus) -> u64| {
        text.add(
            name,
            help,
            labelled.iter().map(|(labels, it)| (labels, read(it))),
        );
    };
    for (name, help, read) in DESTINATION_GAUGES {
        add(name, help, read);
    }
    add(
        "destination_memory_used_bytes",
        "Size of the destination's messages in memory.",
        &|it| it.memory_used,
    );
    add(
        "destination_oldest_message_age_seconds",
        "Time since the oldest pending message arrived, or 0.",
        &|it| it.oldest_message_age.unwrap_or_default().as_secs(),
    );
    for (name, help, read) in DESTINATION_COUNTERS {
        add(name, help, &|it| read(&it.stats));
    }
}

fn add_scrubbing(text: &mut Exposition, status: &BrokerStatus, named: &[&DestinationStatus]) {
    let Some(scrub) = &status.scrub else { return };
    text.add(
        "broker_store_damaged",
        "Whether the journal is damaged.",
        [("", scrub.damage.is_some().into())],
    );
    text.add(
        "broker_store_scrubs_total",
        "Complete passes of the scrubber.",
        [("", scrub.passes)],
    );
    let damaged = named.iter().map(|it| {
        (
            destination_labels(it),
            scrub
                .damaged_messages
                .get(&it.destination)
                .copied()
                .unwrap_or(0),
        )
    });
    text.add(
        "destination_damaged_messages",
        "Stored messages that cannot be read.",
        damaged,
    );
}

fn add_bridges(text: &mut Exposition, bridges: &[BridgeMetrics]) {
    let up = bridges
        .iter()
        .map(|it| (labels(&[("bridge", &it.name)]), it.is_up.into()));
    text.add(
        "bridge_up",
        "Whether the bridge is connected and all of its routes work.",
        up,
    );
    let forwarded = bridges
        .iter()
        .map(|it| (labels(&[("bridge", &it.name)]), it.forwarded));
    text.add(
        "bridge_forwarded_total",
        "Messages that the bridge forwarded.",
        forwarded,
    );
    let not_forwarded = bridges.iter().flat_map(|it| {
        let reasons = it.not_forwarded.iter();
        reasons.map(|&(reason, count)| (labels(&[("bridge", &it.name), ("reason", reason)]), count))
    });
    text.add(
        "bridge_not_forwarded_total",
        "Messages that the bridge skipped, dead-lettered or had to send again.",
        not_forwarded,
    );
}

fn add_members(text: &mut Exposition, members: &[MemberInfo]) {
    let labels = |it: &MemberInfo| labels(&[("member", &it.name), ("role", &it.role)]);
    let up = members.iter().map(|it| (labels(it), it.is_up.into()));
    text.add(
        "cluster_member_up",
        "Whether the member has answered the leader recently.",
        up,
    );
    let caught_up = members
        .iter()
        .map(|it| (labels(it), it.is_caught_up.into()));
    text.add(
        "cluster_member_caught_up",
        "Whether the member votes and has the recent entries.",
        caught_up,
    );
    let lag = members.iter().filter_map(|it| Some((labels(it), it.lag?)));
    text.add(
        "cluster_member_lag_entries",
        "Entries of the replicated log that the member lacks.",
        lag,
    );
    let damaged = members.iter().map(|it| (labels(it), it.is_damaged.into()));
    text.add(
        "cluster_member_damaged",
        "Whether the member has damaged files that it still uses.",
        damaged,
    );
    let set_aside = members.iter().map(|it| (labels(it), it.set_aside));
    text.add(
        "cluster_member_set_aside_directories",
        "Directories left by the member's repairs.",
        set_aside,
    );
    let expiry = members
        .iter()
        .filter_map(|it| Some((labels(it), it.certificate_expiry? / 1000)));
    text.add(
        "cluster_member_certificate_expiry_timestamp_seconds",
        "When the member's broker.replication.certificate expires.",
        expiry,
    );
}

#[derive(Default)]
struct Exposition(String);

impl Exposition {
    /// Appends a metric to the output, with one value per label set. The metric is declared as a
    /// counter if its name ends in `_total`.
    fn add(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (impl AsRef<str>, u64)>,
    ) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        self.0 += &format!("# HELP corriere_{name} {help}\n# TYPE corriere_{name} {kind}\n");
        self.0.extend(
            series
                .into_iter()
                .map(|(labels, value)| match labels.as_ref() {
                    "" => format!("corriere_{name} {value}\n"),
                    labels => format!("corriere_{name}{{{labels}}} {value}\n"),
                }),
        );
    }

    fn add_histogram(&mut self, name: &str, help: &str, latency: &Latency) {
        self.0 += &format!("# HELP corriere_{name} {help}\n# TYPE corriere_{name} histogram\n");
        let mut total = 0;
        for (bound, count) in latency.buckets() {
            total += count;
            let bound = if bound.is_finite() {
                bound.to_string()
            } else {
                "+Inf".to_owned()
            };
            self.0 += &format!("corriere_{name}_bucket{{le=\"{bound}\"}} {total}\n");
        }
        let sum = latency.sum().as_secs_f64();
        self.0 += &format!("corriere_{name}_sum {sum}\ncorriere_{name}_count {total}\n");
    }
}

fn destination_labels(status: &DestinationStatus) -> String {
    labels(&[
        ("kind", status.destination.kind().scheme()),
        ("destination", status.destination.name()),
    ])
}

fn subscription_labels(it: &DurableSubscription) -> String {
    labels(&[
        ("client_id", &it.client_id),
        ("subscription", &it.name),
        ("topic", it.topic.name()),
    ])
}

fn quota_labels(it: &QuotaInfo) -> String {
    labels(&[("user", &it.user), ("resource", &it.resource)])
}

fn labels(pairs: &[(&str, &str)]) -> String {
    let escape = |value: &str| {
        value
            .replace('\\', "\\\\")
            .replace('"', "\\\"")
            .replace('\n', "\\n")
    };
    pairs
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"", escape(value)))
        .collect::<Vec<_>>()
        .join(",")
}
