//! Parses the command and the headers of a frame.

use std::borrow::Cow;
use std::str::FromStr;

use bytes::Bytes;
use corriere_net::mapping::{MAX_HEADERS, MappingError, excerpt, parse_value};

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
}

impl RawFrame {
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Parses the frame. A `CONNECT` frame is never escaped, so callers parse it as version 1.0.
    pub(crate) fn parse(&self, version: Version) -> Result<Frame<'_>> {
        let (head, body) = self.bytes.split_at(self.body_offset);
        let head = str::from_utf8(head).map_err(|_| Error::new("frame headers are not valid UTF-8"))?;
        let mut lines = head.lines().take_while(|line| !line.is_empty());
        let mut frame =
            Frame { command: lines.next().unwrap_or_default(), headers: Vec::with_capacity(8), body };
        for line in lines {
            if frame.headers.len() == MAX_HEADERS {
                return Err(Error::new(format!("frame has more than {MAX_HEADERS} headers")));
            }
            let Some((name, value)) = line.split_once(':') else {
                return Err(Error::new(format!("header `{}` has no colon", excerpt(line))));
            };
            frame.headers.push((unescape(name, version)?, unescape(value, version)?));
        }
        // STOMP 1.0 clients pad values with spaces. In later versions, the spaces belong to the value.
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

    /// Returns the value of a header. If the header is repeated, STOMP specifies that the first value applies.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.headers().find_map(|(candidate, value)| (candidate == name).then_some(value))
    }

    pub(crate) fn require(&self, name: &str) -> Result<&str> {
        self.get(name).ok_or_else(|| Error::new(format!("{} requires the `{name}` header", self.command)))
    }

    pub(crate) fn parsed<T: FromStr>(&self, name: &str, expected: &str) -> Result<Option<T>> {
        Ok(self.get(name).map(|value| parse_value(name, value, expected)).transpose()?)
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

fn unescape(text: &str, version: Version) -> Result<Cow<'_, str>> {
    if version == Version::V1_0 || !text.contains('\\') {
        return Ok(text.into());
    }
    let (mut unescaped, mut characters) = (String::with_capacity(text.len()), text.chars());
    while let Some(character) = characters.next() {
        unescaped.push(match character {
            '\\' => match characters.next() {
                Some('\\') => '\\',
                Some('c') => ':',
                Some('n') => '\n',
                Some('r') if version == Version::V1_2 => '\r',
                _ => {
                    return Err(Error::new(format!(
                        "undefined escape sequence in header `{}`",
                        excerpt(text)
                    )));
                }
            },
            other => other,
        });
    }
    Ok(unescaped.into())
}
