//! The layout of datagrams. Each holds one size-prefixed frame, whose command id is its sequence number.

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

/// Sequence numbers are below this number, and cookies are not.
pub(super) const FIRST_COOKIE: u32 = 1 << 30;

/// A frame of an unknown type. The transport has no command that closes a connection, but the Java client fails its
/// connection and its waiting requests when it cannot decode a datagram.
pub(super) const RESET: [u8; 5] = [0, 0, 0, 1, 0xff];

#[derive(Clone, Copy, Debug)]
pub(super) enum Content<'a> {
    /// The datagram is a complete frame of this type.
    Command(u8),
    Fragment {
        data: &'a [u8],
        is_last: bool,
    },
    Replay {
        first: u32,
        last: u32,
    },
}

/// Returns the sequence number and the content of a client's datagram, or `None` if it is malformed.
pub(super) fn parse(datagram: &[u8]) -> Option<(u32, Content<'_>)> {
    let id = number_at(datagram, 5)?;
    if id == 0 || id >= FIRST_COOKIE {
        return None;
    }
    let content = match *datagram.get(4)? {
        // The Java client writes a wrong size prefix on fragments.
        data_type @ (FRAGMENT | LAST_FRAGMENT) => {
            let data = datagram.get(FRAGMENT_HEADER_BYTES..)?;
            if number_at(datagram, 10)? as usize != data.len() {
                return None;
            }
            Content::Fragment { data, is_last: data_type == LAST_FRAGMENT }
        }
        _ if frame_bytes(datagram)? != datagram.len() => return None,
        REPLAY => Content::Replay { first: number_at(datagram, 10)?, last: number_at(datagram, 14)? },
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
    matches!(data.get(4), Some(23..=29))
        && number_at(data, 5) == Some(id)
        && frame_bytes(data) > Some(data.len())
}

/// Returns whether the frame that `bytes` starts with is a response.
pub(super) fn is_response(bytes: &[u8]) -> bool {
    matches!(bytes.get(4), Some(30..=34))
}

/// Makes a cookie of 29 bits of `hash`.
pub(super) fn cookie(hash: u64) -> u32 {
    FIRST_COOKIE | (hash as u32 & (FIRST_COOKIE / 2 - 1))
}

/// Builds a command that is numbered far ahead. The client never executes it, and asks for the replay of everything
/// from the datagram that it expects up to `cookie`.
pub(super) fn probe(cookie: u32) -> Vec<u8> {
    frame(FLUSH, cookie + 1, &[&[0]])
}

/// Builds a request for the datagrams from `first` to `last`. Towards the client, it takes no sequence number.
pub(super) fn replay(first: u32, last: u32) -> Vec<u8> {
    frame(REPLAY, 0, &[&[0], &first.to_be_bytes(), &last.to_be_bytes()])
}

pub(super) fn fragment(id: u32, data: &[u8], is_last: bool) -> Vec<u8> {
    let data_type = if is_last { LAST_FRAGMENT } else { FRAGMENT };
    frame(data_type, id, &[&[1], &(data.len() as u32).to_be_bytes(), data])
}

/// Builds a client's answer to a probe.
pub(super) fn answer(id: u32, expected: u32, cookie: u32) -> Vec<u8> {
    numbered(replay(expected, cookie), id)
}

/// Sets the command id of a frame.
pub(super) fn numbered(mut frame: Vec<u8>, id: u32) -> Vec<u8> {
    if let Some(field) = frame.get_mut(5..9) {
        field.copy_from_slice(&id.to_be_bytes());
    }
    frame
}

fn frame(data_type: u8, id: u32, fields: &[&[u8]]) -> Vec<u8> {
    let mut frame = vec![0, 0, 0, 0, data_type];
    frame.extend_from_slice(&id.to_be_bytes());
    for field in fields {
        frame.extend_from_slice(field);
    }
    let size = (frame.len() - 4) as u32;
    frame[..4].copy_from_slice(&size.to_be_bytes());
    frame
}
