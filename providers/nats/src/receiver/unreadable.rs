//! Finds the messages that `async-nats` cannot parse.
//!
//! NATS stores any bytes as headers or as a subject, but `async-nats` drops its connection if they
//! are not well-formed UTF-8. Such a message would come first again after each reconnect, and
//! nothing behind it would ever arrive. The JetStream API returns messages in Base64, so it can
//! show which of the lost ones is at fault.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::{AckKind, ErrorCode};
use async_nats::{HeaderMap, HeaderName, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::consumers::{self, Consumer};
use crate::error::{Failure, rejected};
use crate::names;

/// The time after which a search pauses, because the receiver settles nothing meanwhile.
const SEARCH_TIME: Duration = Duration::from_secs(1);
const VERSION: &str = "NATS/1.0";

/// A message that cannot be delivered.
pub(super) struct Unreadable {
    pub(super) subject: String,
    pub(super) sequence: u64,
    pub(super) stored_at_nanos: u64,
    /// The headers, with `?` in place of what is invalid.
    pub(super) headers: HeaderMap,
    /// The original headers, in Base64.
    pub(super) encoded_headers: String,
    pub(super) payload: Vec<u8>,
}

/// A search that covers what was delivered last, and all unacknowledged messages if the connection
/// then breaks again.
pub(super) struct Search {
    /// The position up to which the first deliveries are known to have arrived, here or elsewhere.
    arrived_position: u64,
    /// The position at which a paused search continues.
    next_position: Option<u64>,
    /// The ack floor during the previous search, unless that has found a culprit.
    unexplained_floor: Option<u64>,
    /// The positions that have been found. A stream can keep a message after its acknowledgement.
    found: BTreeSet<u64>,
}

#[derive(Deserialize)]
struct Response {
    message: Stored,
}

#[derive(Deserialize)]
struct Stored {
    subject: String,
    seq: u64,
    time: String,
    #[serde(default)]
    hdrs: String,
    #[serde(default)]
    data: String,
}

impl Search {
    pub(super) fn new(info: &Info) -> Self {
        let arrived_position = info.delivered.stream_sequence;
        Self {
            arrived_position,
            next_position: None,
            unexplained_floor: None,
            found: BTreeSet::new(),
        }
    }

    pub(super) fn note_arrival(&mut self, position: u64) {
        self.arrived_position = self.arrived_position.max(position);
    }

    pub(super) fn is_paused(&self) -> bool {
        self.next_position.is_some()
    }

    pub(super) fn abandon(&mut self) {
        self.next_position = None;
    }

    /// Returns the position to begin or to continue at.
    fn start(&mut self, floor: u64) -> u64 {
        if let Some(position) = self.next_position.take() {
            return position;
        }
        let is_repeated = self.unexplained_floor.replace(floor) == Some(floor);
        if is_repeated {
            floor + 1
        } else {
            self.arrived_position.max(floor) + 1
        }
    }

    /// Adds the unreadable messages that may await an acknowledgement to `messages`, except those
    /// that are `held`.
    pub(super) async fn run(
        &mut self,
        consumer: &Consumer,
        info: &Info,
        held: &HashSet<u64>,
        messages: &mut Vec<Unreadable>,
    ) -> Result<(), Failure> {
        let floor = info.ack_floor.stream_sequence;
        let last = info.delivered.stream_sequence;
        let filters = consumers::filters(&info.config);
        let deadline = Instant::now() + SEARCH_TIME;
        self.found = self.found.split_off(&floor);
        let mut next = self.start(floor);
        while next <= last {
            if Instant::now() >= deadline {
                self.next_position = Some(next);
                return Ok(());
            }
            if held.contains(&next) {
                next += 1;
                continue;
            }
            let Some(stored) = next_stored(consumer, &filters, next).await? else {
                break;
            };
            let position = stored.seq;
            next = position + 1;
            let is_selected = filters
                .iter()
                .any(|filter| names::covers(filter, &stored.subject));
            if !is_selected || position > last || held.contains(&position) {
                continue;
            }
            let Some(message) = unreadable(stored)? else {
                continue;
            };
            if self.found.insert(position) {
                messages.push(message);
                self.unexplained_floor = None;
            } else {
                // It has its dead letter, so only the acknowledgement can have been lost.
                consumer
                    .connection
                    .notify(consumer.ack_subject(position), AckKind::Ack.into())
                    .await?;
            }
        }
        self.note_arrival(last);
        Ok(())
    }
}

/// Returns the first message from `position` on that may match one of the `filters`.
async fn next_stored(
    consumer: &Consumer,
    filters: &[&str],
    position: u64,
) -> Result<Option<Stored>, Failure> {
    let filter = if let [only] = filters { *only } else { ">" };
    let request = json!({ "seq": position, "next_by_subj": filter });
    match consumer
        .connection
        .call::<Response>(
            &format!("STREAM.MSG.GET.{}", consumer.stream),
            Some(request),
        )
        .await
    {
        Ok(response) => Ok(Some(response.message)),
        Err(failure) if failure.has_code(&[ErrorCode::NO_MESSAGE_FOUND]) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns `None` if `async-nats` can parse the message.
fn unreadable(stored: Stored) -> Result<Option<Unreadable>, Failure> {
    let decode = |text: &str| {
        STANDARD
            .decode(text)
            .map_err(|error| rejected(format!("invalid Base64: {error}")))
    };
    let block = decode(&stored.hdrs)?;

    // The server's JSON has this character in place of bytes that are not UTF-8.
    let is_utf8_subject = !stored.subject.contains(char::REPLACEMENT_CHARACTER);
    let is_ambiguous_subject = stored.subject.contains(char::is_whitespace);
    if is_utf8_subject && (block.is_empty() || (!is_ambiguous_subject && is_well_formed(&block))) {
        return Ok(None);
    }

    let time = stored.time.parse::<jiff::Timestamp>().unwrap_or_default();
    Ok(Some(Unreadable {
        payload: decode(&stored.data)?,
        subject: stored.subject,
        sequence: stored.seq,
        stored_at_nanos: time.as_nanosecond().try_into().unwrap_or(0),
        headers: salvage(&block),
        encoded_headers: stored.hdrs,
    }))
}

fn is_well_formed(block: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(block) else {
        return false;
    };
    let mut lines = text.lines();
    let Some(status) = lines.next().and_then(|line| line.strip_prefix(VERSION)) else {
        return false;
    };

    let code = status.trim().split(' ').next().unwrap_or_default().trim();
    if !code.is_empty() && code.parse::<StatusCode>().is_err() {
        return false;
    }
    let mut is_in_header = false;
    for line in lines {
        let continues_header = is_in_header && line.starts_with(char::is_whitespace);
        is_in_header = continues_header
            || line
                .split_once(':')
                .is_some_and(|(name, _)| name.parse::<HeaderName>().is_ok());
        if !is_in_header && !line.is_empty() {
            return false;
        }
    }
    true
}

/// Returns as much of the headers as can be published again.
fn salvage(block: &[u8]) -> HeaderMap {
    let text = String::from_utf8_lossy(block).replace(char::REPLACEMENT_CHARACTER, "?");
    let mut headers = HeaderMap::new();
    for line in text.lines().filter(|line| !line.starts_with(VERSION)) {
        let Some((name, value)) = line.split_once(':') else {
            continue;
        };
        headers.append(
            name.replace(|character: char| !character.is_ascii_graphic(), "?"),
            value.trim(),
        );
    }
    headers
}
