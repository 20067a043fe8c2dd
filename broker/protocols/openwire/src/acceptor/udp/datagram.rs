//! Parses and builds the datagrams of ActiveMQ's UDP transport.
//!
//! # Layout
//!
//! Each datagram contains one size-prefixed OpenWire frame. The frame's command id serves as the
//! sequence number of the datagram. All numbers are big-endian.
//!
//! | Bytes | Content |
//! | --- | --- |
//! | `0..4` | The size of the frame, without these four bytes |
//! | `4` | The type of the frame |
//! | `5..9` | The command id |
//!
//! The remaining bytes depend on the type:
//!
//! | Type | Byte `9` | Bytes `10..14` | Bytes `14..` |
//! | --- | --- | --- | --- |
//! | Fragment | 1 (data is present) | The length of the data | The data |
//! | Replay request | 0 (no response required) | The first requested sequence number | The last requested sequence number |
//! | Probe | 0 (no response required) | Not present | Not present |
//!
//! # Protocol
//!
//! Each side numbers its datagrams from 1. A frame that does not fit in one datagram is split into
//! *fragments*, each with its own sequence number. A receiver that notices a gap in the numbers
//! sends a *replay request* for the missing datagrams.
//!
//! The transport has no acknowledgements, so the broker provokes a replay request with a [`probe`].
//! The client's answer names the next datagram that it expects. The answer also repeats the probe's
//! secret number, the *cookie*, which proves that the client received the probe.
//!
//! # Invariants
//!
//! - Sequence numbers and cookies never overlap, so the answer to a probe cannot be confused with a
//!   request for lost datagrams.
//! - [`parse`] rejects probes and [`RESET`]. Otherwise, a forged datagram could make two brokers
//!   answer each other forever.
//! - The input is untrusted, so every read checks its bounds.
//! - The broker must not send a datagram that is longer than [`DATAGRAM_BYTES`].

// The OpenWire type codes, which are found in byte 4 of a frame.
pub(super) const WIRE_FORMAT_INFO: u8 = 1;
pub(super) const SHUTDOWN_INFO: u8 = 11;
const FLUSH: u8 = 15;
const FRAGMENT: u8 = 60;
const LAST_FRAGMENT: u8 = 61;
const REPLAY: u8 = 65;

/// The size of the Java client's receive buffer for one datagram.
pub(super) const DATAGRAM_BYTES: usize = 4 * 1024;

/// The size of a fragment without its data.
pub(super) const FRAGMENT_HEADER_BYTES: usize = 14;

/// The smallest cookie. All sequence numbers are below this value.
pub(super) const FIRST_COOKIE: u32 = 1 << 30;

/// A frame of an unknown type, which makes the client close its connection.
///
/// The transport has no command for closing a connection. However, when the Java client cannot
/// decode a datagram, it fails its connection and all of its waiting requests.
pub(super) const RESET: [u8; 5] = [0, 0, 0, 1, 0xff];

/// What a datagram from a client contains.
#[derive(Clone, Copy, Debug)]
pub(super) enum Content<'a> {
    /// The datagram is a complete frame of this type.
    Command(u8),
    /// A part of a frame that is too large for one datagram.
    Fragment { data: &'a [u8], is_last: bool },
    /// A request to send the datagrams `first..=last` again. If `last` is the cookie, the request
    /// is the answer to a probe.
    Replay { first: u32, last: u32 },
}

/// Returns the sequence number and the content of a client's datagram, or `None` if it is
/// malformed.
pub(super) fn parse(datagram: &[u8]) -> Option<(u32, Content<'_>)> {
    // These checks also reject the broker's own control datagrams: a reset is too short, a replay
    // request has the id 0, and the id of a probe is above `FIRST_COOKIE`.
    let id = number_at(datagram, 5)?;
    if id == 0 || id >= FIRST_COOKIE {
        return None;
    }

    let content = match *datagram.get(4)? {
        // The Java client writes a wrong size prefix on fragments, so the length field of the data
        // is checked instead.
        data_type @ (FRAGMENT | LAST_FRAGMENT) => {
            let data = datagram.get(FRAGMENT_HEADER_BYTES..)?;
            if number_at(datagram, 10)? as usize != data.len() {
                return None;
            }
            Content::Fragment {
                data,
                is_last: data_type == LAST_FRAGMENT,
            }
        }
        // Every other frame must fill its datagram exactly.
        _ if frame_bytes(datagram)? != datagram.len() => return None,
        REPLAY => Content::Replay {
            first: number_at(datagram, 10)?,
            last: number_at(datagram, 14)?,
        },
        data_type => Content::Command(data_type),
    };

    Some((id, content))
}

/// Reads a big-endian number, or returns `None` if `bytes` is too short.
pub(super) fn number_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Returns the declared size of the frame that `bytes` starts with, including the prefix.
pub(super) fn frame_bytes(bytes: &[u8]) -> Option<usize> {
    Some((number_at(bytes, 0)? as usize).saturating_add(4))
}

/// Returns whether `data` looks like the start of a fragmented message whose command id is `id`.
pub(super) fn starts_message(data: &[u8], id: u32) -> bool {
    // The types 23 to 29 are `ActiveMQMessage` and its subtypes. A frame is fragmented if it
    // declares more bytes than `data` contains.
    matches!(data.get(4), Some(23..=29))
        && number_at(data, 5) == Some(id)
        && frame_bytes(data) > Some(data.len())
}

/// Returns whether the frame that `bytes` starts with is a response.
pub(super) fn is_response(bytes: &[u8]) -> bool {
    // The types 30 to 34 are `Response` and its subtypes.
    matches!(bytes.get(4), Some(30..=34))
}

/// Derives a cookie from the lowest 29 bits of `hash`.
///
/// The cookie is at least [`FIRST_COOKIE`], and `cookie + 1` still fits in a Java `int`.
pub(super) fn cookie(hash: u64) -> u32 {
    FIRST_COOKIE | (hash as u32 & (FIRST_COOKIE / 2 - 1))
}

/// Builds a probe, which is a command whose id is far ahead of every real sequence number.
///
/// The client never executes the command, because it believes that earlier datagrams are missing.
/// Instead, the client requests a replay of everything from the next datagram that it expects up to
/// `cookie`.
pub(super) fn probe(cookie: u32) -> Vec<u8> {
    frame(FLUSH, cookie + 1, &[&[0]])
}

/// Builds a replay request for the datagrams `first..=last`.
///
/// A request from the broker to the client does not use up a sequence number, so its command id
/// is 0.
pub(super) fn replay(first: u32, last: u32) -> Vec<u8> {
    frame(
        REPLAY,
        0,
        &[&[0], &first.to_be_bytes(), &last.to_be_bytes()],
    )
}

/// Builds a fragment that carries `data`. `is_last` marks the fragment that completes its frame.
pub(super) fn fragment(id: u32, data: &[u8], is_last: bool) -> Vec<u8> {
    let data_type = if is_last { LAST_FRAGMENT } else { FRAGMENT };
    frame(
        data_type,
        id,
        &[&[1], &(data.len() as u32).to_be_bytes(), data],
    )
}

/// Builds a client's answer to a probe, for tests and fuzzing.
///
/// `id` is the answer's own sequence number, and `expected` is the number of the next datagram that
/// the client expects.
pub(super) fn answer(id: u32, expected: u32, cookie: u32) -> Vec<u8> {
    numbered(replay(expected, cookie), id)
}

/// Sets the command id of a frame. A frame that is too short to have an id is returned unchanged.
pub(super) fn numbered(mut frame: Vec<u8>, id: u32) -> Vec<u8> {
    if let Some(field) = frame.get_mut(5..9) {
        field.copy_from_slice(&id.to_be_bytes());
    }
    frame
}

/// Builds a frame from its type, its command id and its encoded `fields`.
fn frame(data_type: u8, id: u32, fields: &[&[u8]]) -> Vec<u8> {
    let mut frame = vec![0, 0, 0, 0, data_type];
    frame.extend_from_slice(&id.to_be_bytes());
    for field in fields {
        frame.extend_from_slice(field);
    }

    // Fill in the size prefix, which does not count its own four bytes.
    let size = (frame.len() - 4) as u32;
    frame[..4].copy_from_slice(&size.to_be_bytes());
    frame
}
