//! The state of one UDP connection, without I/O.

use std::time::Duration;

use bytes::Bytes;
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::{ConnectionError, JavaException, Throwable};
use corriere_broker_net::CLOSE_LINGER;
use tokio::time::Instant;

use super::datagram::{self, Content, DATAGRAM_BYTES, FIRST_COOKIE, RESET};
use super::encode;
use super::inbound::Inbound;
use super::outbound::{Outbound, WINDOW};

/// The time between probes and replay requests while a datagram may be missing.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The time between probes on an idle connection. The client sends no keep-alives of its own, and
/// fails a request after two seconds, so a lost request must be found well before that.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// How often a datagram is requested. Each retry also takes a place in the client's replay buffer,
/// which has 50.
const MAX_RETRIES: u32 = 50;

/// How often the `WireFormatInfo` is sent. The client cannot confirm it, and gives up after 30 s
/// without it.
const WIRE_FORMAT_COPIES: u32 = 10;

/// The input that a connection can hold before it has logged in, and without charging its user.
pub(super) const FREE_INPUT_BYTES: usize = 128 * 1024;

/// The input that a connection can hold. Nothing can slow the client down, so more input closes the
/// connection.
const MAX_INPUT_BYTES: usize = 8 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Open,
    /// The client has sent `ShutdownInfo`. The acceptor still reads the rest of the input.
    ClientLeft,
    /// The last output is being delivered, until this time at most.
    Closing(Instant),
    Closed,
}

/// One connection. After any `handle_` method, and at [`Self::deadline`], call
/// [`Self::poll_transmit`] and [`Self::poll_input`]. Stop after sending the result of the
/// `poll_transmit` that made [`Self::is_closed`] true.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) is_authenticated: bool,
    /// Why the link has closed the connection.
    pub(super) error: Option<String>,
    phase: Phase,
    inbound: Inbound,
    outbound: Outbound,
    transmit: Vec<Bytes>,
    /// The number that an answer to this connection's probes contains.
    cookie: u32,
    /// Whether the client has answered a probe of this connection. Until then, the link could stem
    /// from a late copy of an old handshake, and asking for a replay would repeat the commands of
    /// the old connection.
    is_confirmed: bool,
    /// The next outgoing sequence number at the time of the probe that is unanswered.
    probed: Option<u32>,
    /// The datagram that has been sent again since the last tick.
    resent: Option<u32>,
    /// Whether a command has arrived since the last tick. Only a probe reveals whether a later one
    /// was lost.
    has_new_input: bool,
    retries: u32,
    wire_format_copies: u32,
    inactivity: Option<Duration>,
    last_tick: Option<Instant>,
    last_progress: Instant,
}

impl Link {
    pub(super) fn new(cookie: u32, inactivity: Option<Duration>, now: Instant) -> Self {
        // The client does not negotiate, so the link does it on the client's behalf.
        let options = WireFormatOptions {
            maximum_frame_size: usize::MAX,
            maximum_inactivity: None,
            ..WireFormatOptions::default()
        };
        Self {
            is_authenticated: false,
            error: None,
            phase: Phase::Open,
            inbound: Inbound::new(encode(
                options.info().expect("the standard options should encode"),
            )),
            outbound: Outbound::new(),
            transmit: Vec::new(),
            cookie,
            is_confirmed: false,
            probed: None,
            resent: None,
            has_new_input: false,
            retries: 0,
            wire_format_copies: 0,
            inactivity,
            last_tick: None,
            last_progress: now,
        }
    }

    pub(super) fn handle_datagram(&mut self, bytes: &[u8], now: Instant) {
        // If this was a damaged datagram of the client, the gap that it leaves causes a replay.
        let Some((id, content)) = datagram::parse(bytes) else {
            return;
        };
        match content {
            Content::Replay { first, last } if last == self.cookie => self.on_answer(first, now),
            // The client also uses this command to name its own unanswered requests. Probes find
            // every loss.
            Content::Replay { .. } | Content::Command(_) | Content::Fragment { .. } => {
                self.has_new_input = true;
            }
        }
        if !self.is_confirmed || self.phase != Phase::Open {
            return;
        }

        let expected = self.inbound.expected;
        if let Err(error) = self.inbound.insert(id, bytes, &mut self.transmit) {
            return self.fail(error, now);
        }
        if self.inbound.expected != expected {
            self.retries = 0;
        }

        let limit = if self.is_authenticated {
            MAX_INPUT_BYTES
        } else {
            FREE_INPUT_BYTES
        };
        if self.inbound.has_ended {
            self.phase = Phase::ClientLeft;
        } else if self.inbound.held_bytes() > limit {
            let cause = if self.inbound.has_gap() {
                "a lost datagram"
            } else {
                "the broker"
            };
            self.fail(
                format!(
                    "more than {limit} bytes of UDP input wait for {cause}; use synchronous sends"
                ),
                now,
            );
        }
    }

    /// Handles the client's report that it expects datagram `expected`.
    fn on_answer(&mut self, expected: u32, now: Instant) {
        // A late answer, or one from the client of another connection.
        if expected < self.outbound.oldest || expected > self.outbound.next_id() {
            return;
        }
        if expected > self.outbound.oldest || self.outbound.unconfirmed.is_empty() {
            self.last_progress = now;
        }
        self.is_confirmed = true;
        self.outbound.confirm(expected);
        let Some(probed) = self.probed else { return };
        if expected >= probed {
            self.probed = None;
        } else if self.resent != Some(expected) {
            // The client keeps the datagrams behind the gap.
            self.resent = Some(expected);
            self.transmit
                .extend(self.outbound.unconfirmed.front().cloned());
            self.probe();
        }
    }

    /// Takes bytes that the acceptor has written. No bytes mean that it has closed the connection.
    pub(super) fn handle_output(&mut self, bytes: &[u8], now: Instant) {
        match self.phase {
            Phase::Open if bytes.is_empty() => self.phase = Phase::Closing(now + CLOSE_LINGER),
            Phase::Open => self.outbound.pending.extend_from_slice(bytes),
            Phase::ClientLeft if bytes.is_empty() => self.phase = Phase::Closing(now),
            Phase::ClientLeft | Phase::Closing(_) | Phase::Closed => {}
        }
    }

    /// Sends `reason` to the client and starts to close the connection.
    pub(super) fn fail(&mut self, reason: String, now: Instant) {
        if self.phase != Phase::Open {
            return;
        }
        let exception = Some(Throwable::new(JavaException::Io, reason.as_str()));
        self.outbound.pending.clear();
        self.outbound.send(
            encode(ConnectionError {
                exception,
                ..ConnectionError::default()
            }),
            &mut self.transmit,
        );
        self.error = Some(reason);
        self.phase = Phase::Closing(now + CLOSE_LINGER);
    }

    /// Returns the datagrams to send.
    pub(super) fn poll_transmit(&mut self, now: Instant) -> Vec<Bytes> {
        if self.outbound.next_id() >= FIRST_COOKIE / 2 || self.inbound.expected >= FIRST_COOKIE / 2
        {
            self.fail(
                "the UDP connection has used up its sequence numbers".to_owned(),
                now,
            );
        }

        if matches!(self.phase, Phase::Open | Phase::Closing(_)) {
            if self.is_confirmed {
                self.outbound.fill_window(&mut self.transmit);
            }
            if self.deadline().is_none_or(|deadline| deadline <= now) {
                self.tick(now);
            } else if self.probed.is_none() && self.outbound.unconfirmed.len() >= WINDOW {
                self.probe();
            }
        }

        if let Phase::Closing(deadline) = self.phase {
            let is_flushed =
                self.outbound.pending.is_empty() && self.outbound.unconfirmed.is_empty();
            if is_flushed || deadline <= now {
                self.transmit.push(Bytes::from_static(&RESET));
                self.phase = Phase::Closed;
            }
        }
        std::mem::take(&mut self.transmit)
    }

    fn tick(&mut self, now: Instant) {
        (self.last_tick, self.resent, self.has_new_input) = (Some(now), None, false);
        if let Some(limit) = self.inactivity
            && now.duration_since(self.last_progress) > limit
        {
            self.fail(
                format!("the UDP client has confirmed nothing for {limit:?}"),
                now,
            );
        }

        if self.phase == Phase::Open && (self.inbound.has_gap() || !self.is_confirmed) {
            self.retries += 1;
            if self.retries > MAX_RETRIES {
                let id = self.inbound.expected;
                self.fail(
                    format!("UDP datagram {id} was lost, and the client did not replay it"),
                    now,
                );
            } else {
                self.inbound.request_missing(&mut self.transmit);
            }
        }

        if let Some(wire_format) = &self.outbound.wire_format
            && self.wire_format_copies < WIRE_FORMAT_COPIES
        {
            self.wire_format_copies += 1;
            self.transmit.push(wire_format.clone());
        }
        self.probe();
    }

    fn probe(&mut self) {
        self.probed = Some(self.outbound.next_id());
        self.transmit.push(datagram::probe(self.cookie).into());
    }

    /// Returns the time of the next tick, or `None` if no tick is planned.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if self.phase == Phase::ClientLeft {
            return None;
        }
        let is_idle = self.phase == Phase::Open
            && self.is_confirmed
            && self.probed.is_none()
            && !self.has_new_input
            && !self.inbound.has_gap()
            && self.outbound.unconfirmed.is_empty();
        Some(
            self.last_tick?
                + if is_idle {
                    IDLE_INTERVAL
                } else {
                    RETRY_INTERVAL
                },
        )
    }

    /// Returns the next bytes for the acceptor, which are empty if none are ready, or `None` at the
    /// end of the input.
    pub(super) fn poll_input(&mut self) -> Option<Bytes> {
        if self.phase != Phase::Open && self.inbound.is_drained() {
            return None;
        }
        Some(self.inbound.read())
    }

    /// Returns whether the link has room for [`Self::handle_output`].
    pub(super) fn wants_output(&self) -> bool {
        self.phase != Phase::Open || self.outbound.pending.len() < DATAGRAM_BYTES
    }

    pub(super) fn held_input_bytes(&self) -> usize {
        self.inbound.held_bytes()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }
}
