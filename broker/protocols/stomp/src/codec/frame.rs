//! Parses the command and the headers of a frame.

use std::borrow::Cow;
use std::str::FromStr;
use std::sync::OnceLock;

use bytes::Bytes;
use corriere_broker_net::mapping::{MAX_HEADERS, MappingError, parse_value};

use crate::error::{Error, Result};

/// A STOMP version, which determines how headers are escaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V1_0,
    V1_1,
    V1_2,
}

impl Version {
    /// The supported versions, most preferred first.
    pub(crate) const ALL: [Self; 3] = [Self::V1_2, Self::V1_1, Self::V1_0];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::V1_0 => "1.0",
            Self::V1_1 => "1.1",
            Self::V1_2 => "1.2",
        }
    }
}

/// A complete frame that has not been parsed yet.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RawFrame {
    /// The bytes of the frame, without the terminating NUL.
    pub(super) bytes: Bytes,
    pub(super) body_offset: usize,
    /// The headers with U+FFFD in the place of what is not UTF-8, if there is any such thing.
    pub(super) repaired_head: OnceLock<String>,
}

impl RawFrame {
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Parses the frame. A `CONNECT` frame is never escaped, so callers parse it as version 1.0.
    pub(crate) fn parse(&self, version: Version) -> Result<Frame<'_>> {
        let (head, body) = self.bytes.split_at(self.body_offset);
        let head = match str::from_utf8(head) {
            Ok(text) => text,
            Err(_) => self
                .repaired_head
                .get_or_init(|| String::from_utf8_lossy(head).into_owned())
                .as_str(),
        };
        let mut lines = head.lines().take_while(|line| !line.is_empty());
        let mut frame = Frame {
            command: lines.next().unwrap_or_default(),
            headers: Vec::with_capacity(8),
            body,
        };
        for line in lines {
            if frame.headers.len() == MAX_HEADERS {
                return Err(Error::new(format!(
                    "frame has more than {MAX_HEADERS} headers"
                )));
            }
            let (name, value) = line.split_once(':').unwrap_or((line, ""));
            frame
                .headers
                .push((unescape(name, version), unescape(value, version)));
        }

        // STOMP 1.0 clients pad values with spaces. In later versions, the spaces belong to the
        // value.
        if version == Version::V1_0 && frame.get("accept-version").is_none() {
            for (_, value) in &mut frame.headers {
                if let Cow::Borrowed(text) = value {
                    *text = text.trim_ascii();
                }
            }
        }
        Ok(frame)
    }
}

/// A frame from a client.
#[derive(Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) command: &'a str,
    headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    pub(crate) body: &'a [u8],
}

impl Frame<'_> {
    /// Returns all headers in frame order, including repeated headers.
    pub(crate) fn headers(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        self.headers.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns the value of a header. If the header is repeated, STOMP specifies that the first
    /// value applies.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.headers()
            .find_map(|(candidate, value)| (candidate == name).then_some(value))
    }

    pub(crate) fn require(&self, name: &str) -> Result<&str> {
        self.get(name)
            .ok_or_else(|| Error::new(format!("{} requires the `{name}` header", self.command)))
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        Ok(self
            .get(name)
            .map(|value| parse_value(name, value, expected))
            .transpose()?)
    }

    /// Returns the value of a boolean header, or `false` if the header is absent.
    pub(crate) fn flag(&self, name: &str) -> Result<bool> {
        match self.get(name).unwrap_or("false") {
            value if value.eq_ignore_ascii_case("true") => Ok(true),
            value if value.eq_ignore_ascii_case("false") => Ok(false),
            value => Err(MappingError::value(name, value, "`true` or `false`").into()),
        }
    }
}

/// As in ActiveMQ, a backslash that starts no escape sequence stands for itself.
fn unescape(text: &str, version: Version) -> Cow<'_, str> {
    if version == Version::V1_0 || !text.contains('\\') {
        return text.into();
    }
    let (mut unescaped, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((plain, escape)) = rest.split_once('\\') {
        let (character, length) = match escape.bytes().next() {
            Some(b'\\') => ('\\', 1),
            Some(b'c') => (':', 1),
            Some(b'n') => ('\n', 1),
            Some(b'r') if version == Version::V1_2 => ('\r', 1),
            _ => ('\\', 0),
        };
        unescaped.push_str(plain);
        unescaped.push(character);
        rest = &escape[length..];
    }
    unescaped.push_str(rest);
    unescaped.into()
}
