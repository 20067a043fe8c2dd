//! Turns bytes into text.
//!
//! A byte order mark decides the encoding, then a declaration, and otherwise the text is UTF-8.
//! Nothing is guessed. Every body and every file from a user becomes text here.

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use thiserror::Error;

use crate::text::sanitize;

/// The reason why bytes are not text.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum EncodingError {
    /// The declared encoding does not exist or is not supported.
    #[error("the declared encoding `{0}` is not supported; use UTF-8")]
    Unknown(String),
    /// Java would read these bytes as big-endian, and .NET as little-endian.
    #[error("UTF-16 needs a byte order mark; add one, or declare `UTF-16LE` or `UTF-16BE`")]
    NoByteOrder,
    /// The bytes are not valid in the named encoding.
    #[error("the text is not valid {0}; encode it as UTF-8")]
    Invalid(&'static str),
}

/// Returns the text in `bytes`, without its byte order mark. `charset` is the declared encoding.
///
/// # Errors
/// Fails if `charset` is unknown, or if the bytes are not valid in their encoding.
pub fn decode<'a>(bytes: &'a [u8], charset: Option<&str>) -> Result<Cow<'a, str>, EncodingError> {
    let (encoding, mark_bytes) = match (Encoding::for_bom(bytes), charset) {
        (Some(marked), _) => marked,
        (None, None) => (UTF_8, 0),
        // The library would read it as Windows-1252, and so garble UTF-8 that has this label.
        (None, Some(label)) if is_ascii_label(label) => (UTF_8, 0),
        (None, Some(label)) if label.eq_ignore_ascii_case("utf-16") && !bytes.is_empty() => {
            return Err(EncodingError::NoByteOrder);
        }
        (None, Some(label)) => Encoding::for_label_no_replacement(label.as_bytes())
            .map(|declared| (declared, 0))
            .ok_or_else(|| EncodingError::Unknown(sanitize(label)))?,
    };
    encoding
        .decode_without_bom_handling_and_without_replacement(&bytes[mark_bytes..])
        .ok_or(EncodingError::Invalid(encoding.name()))
}

fn is_ascii_label(label: &str) -> bool {
    ["us-ascii", "ascii", "ansi_x3.4-1968"]
        .iter()
        .any(|it| it.eq_ignore_ascii_case(label.trim()))
}

/// Reads the text in a file, which is UTF-8 unless it has a byte order mark.
///
/// # Errors
/// Fails if the file cannot be read, or is not valid in its encoding.
pub fn read_file(path: &Path) -> io::Result<String> {
    match decode(&fs::read(path)?, None) {
        Ok(text) => Ok(text.into_owned()),
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

/// Returns the content of a text body, if `bytes` can become a text body unchanged.
///
/// Bytes that have a byte order mark, or that mean another text in the charset of `content_type`,
/// must remain bytes. They then arrive as they were sent, and their reader calls [`decode`].
#[must_use]
pub fn text_body<'a>(bytes: &'a [u8], content_type: Option<&str>) -> Option<&'a str> {
    let Some(content_type) = content_type else {
        return str::from_utf8(bytes).ok();
    };
    match decode(bytes, charset(content_type)) {
        Ok(Cow::Borrowed(text)) if text.len() == bytes.len() => Some(text),
        Err(EncodingError::Unknown(_)) => str::from_utf8(bytes).ok(),
        Ok(_) | Err(EncodingError::Invalid(_) | EncodingError::NoByteOrder) => None,
    }
}

/// Like [`decode`], but uses the document's XML declaration if there is no `charset`.
///
/// # Errors
/// See [`decode`].
pub fn decode_xml<'a>(
    bytes: &'a [u8],
    charset: Option<&str>,
) -> Result<Cow<'a, str>, EncodingError> {
    decode(bytes, charset.or_else(|| declared_in_xml(bytes)))
}

fn declared_in_xml(bytes: &[u8]) -> Option<&str> {
    let declaration = bytes
        .strip_prefix(b"<?xml")?
        .split(|it| *it == b'>')
        .next()?;
    let (_, rest) = str::from_utf8(declaration).ok()?.split_once("encoding")?;
    let label = rest.split(['"', '\'']).nth(1)?;
    // A declaration that can be read as ASCII is not in UTF-16. .NET writes that label whenever it
    // builds the document in a string.
    let encoding = Encoding::for_label(label.as_bytes());
    if encoding == Some(UTF_16LE) || encoding == Some(UTF_16BE) {
        return None;
    }
    Some(label)
}

/// Returns the `charset` parameter of a content type such as `text/plain; charset=utf-8`.
#[must_use]
pub fn charset(content_type: &str) -> Option<&str> {
    content_type.split(';').skip(1).find_map(|parameter| {
        let (name, value) = parameter.split_once('=')?;
        let is_charset = name.trim().eq_ignore_ascii_case("charset");
        is_charset.then(|| value.trim().trim_matches('"'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_decides_before_the_declaration_and_nothing_is_guessed() {
        let latin = charset("text/plain; format=flowed; Charset=\"ISO-8859-1\"");
        assert_eq!(decode(b"\xfc", latin).unwrap(), "ü");
        assert_eq!(decode(b"\xef\xbb\xbf\xc3\xbc", latin).unwrap(), "ü");
        assert_eq!(decode(b"\xff\xfe\xfc\0", None).unwrap(), "ü");
        assert_eq!(decode(b"\xc3\xbc", Some("US-ASCII")).unwrap(), "ü");
        assert_eq!(
            decode(b"\0a", Some("UTF-16")),
            Err(EncodingError::NoByteOrder)
        );
        assert_eq!(decode(b"\xfc", None), Err(EncodingError::Invalid("UTF-8")));
        assert_eq!(
            decode(b"a", Some("ebcdic")),
            Err(EncodingError::Unknown("ebcdic".to_owned()))
        );
    }

    #[test]
    fn xml_declaration_counts_unless_the_transport_names_a_charset() {
        let gbk = b"<?xml version='1.0' encoding = 'GBK'?><q>\xb6\xa9\xb5\xa5</q>";
        assert!(decode_xml(gbk, None).unwrap().ends_with("<q>订单</q>"));
        assert!(decode_xml(gbk, Some("utf-8")).is_err());

        for document in [
            "<?xml version=\"1.0\" encoding=\"utf-16\"?><q>ü</q>",
            "<?xml version=\"1.0\"?><q encoding=\"GBK\">ü</q>",
        ] {
            assert_eq!(decode_xml(document.as_bytes(), None).unwrap(), document);
        }
    }

    #[test]
    fn bytes_are_a_text_body_only_if_decoding_would_not_change_them() {
        for (text, content_type, is_text) in [
            ("ü", Some("text/plain"), true),
            ("ü", Some("text/plain; charset=UTF-8"), true),
            ("ü", Some("text/plain; charset=utf8mb4"), true),
            ("a", Some("text/plain; charset=ISO-8859-1"), true),
            ("\u{feff}a", None, true),
            ("\u{feff}a", Some("text/plain"), false),
            ("ü", Some("text/plain; charset=GBK"), false),
            ("a\0", Some("text/plain; charset=UTF-16LE"), false),
        ] {
            let body = text_body(text.as_bytes(), content_type);
            assert_eq!(body, is_text.then_some(text), "{content_type:?}");
        }
    }
}
