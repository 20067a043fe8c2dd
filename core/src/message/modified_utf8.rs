//! Java's modified UTF-8, used by `writeUTF` and for all strings in OpenWire.
//!
//! It differs from UTF-8 in two ways: U+0000 takes two bytes, and a character above U+FFFF is
//! encoded as two UTF-16 surrogates of three bytes each.

use std::borrow::Cow;

use super::MessageError;

/// Returns `true` if the UTF-8 string in `bytes` has an identical encoding in Java's modified UTF-8
/// and therefore needs no conversion.
fn is_unchanged(bytes: &[u8]) -> bool {
    // Every byte must be in `1..0xf0`, and the subtraction turns zero into the largest value.
    // Unlike `all`, a fold has no early exit, which lets the compiler vectorise the loop.
    bytes
        .iter()
        .fold(0_u8, |largest, byte| largest.max(byte.wrapping_sub(1)))
        < 0xef
}

/// Returns the encoded length of `text` in bytes.
#[must_use]
pub fn encoded_len(text: &str) -> usize {
    if is_unchanged(text.as_bytes()) {
        return text.len();
    }
    text.len()
        + text
            .bytes()
            .map(|byte| usize::from(byte == 0) + 2 * usize::from(byte >= 0xf0))
            .sum::<usize>()
}

/// Encodes `text` as modified UTF-8 and appends the bytes to `target`.
pub fn encode(text: &str, target: &mut Vec<u8>) {
    if is_unchanged(text.as_bytes()) {
        target.extend_from_slice(text.as_bytes());
        return;
    }

    for character in text.chars() {
        if character == '\0' {
            target.extend_from_slice(&[0xc0, 0x80]);
        } else if character.len_utf8() < 4 {
            target.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        } else {
            for unit in character.encode_utf16(&mut [0; 2]) {
                let [high, low] = unit.to_be_bytes();
                let middle = (high & 0x0f) << 2 | low >> 6;
                target.extend_from_slice(&[0xe0 | high >> 4, 0x80 | middle, 0x80 | low & 0x3f]);
            }
        }
    }
}

/// Decodes modified UTF-8.
///
/// The result borrows from `bytes` if no conversion is needed. As in Java, a plain zero byte is
/// accepted as U+0000.
///
/// # Errors
/// Returns [`MessageError::Encoding`] with the offset of the first invalid sequence or unpaired
/// surrogate.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, MessageError> {
    if let Ok(text) = simdutf8::basic::from_utf8(bytes)
        && (bytes.is_ascii() || is_unchanged(bytes))
    {
        return Ok(text.into());
    }

    let mut text = String::with_capacity(bytes.len());
    let mut offset = 0;
    while let Some(rest) = bytes.get(offset..).filter(|rest| !rest.is_empty()) {
        let (character, length) = next_character(rest).ok_or(MessageError::Encoding { offset })?;
        text.push(character);
        offset += length;
    }

    Ok(text.into())
}

fn next_character(bytes: &[u8]) -> Option<(char, usize)> {
    let (unit, length) = next_unit(bytes)?;
    if let Some(character) = char::from_u32(unit.into()) {
        return Some((character, length));
    }
    let (low, low_length) = next_unit(bytes.get(length..)?)?;
    let character = char::decode_utf16([unit, low]).next()?.ok()?;
    Some((character, length + low_length))
}

fn next_unit(bytes: &[u8]) -> Option<(u16, usize)> {
    match *bytes {
        [first @ 0..=0x7f, ..] => Some((first.into(), 1)),
        [first @ 0xc0..=0xdf, second @ 0x80..=0xbf, ..] => {
            let unit = u16::from(first & 0x1f) << 6 | u16::from(second & 0x3f);
            // An overlong encoding is allowed only for U+0000.
            (unit == 0 || unit >= 0x80).then_some((unit, 2))
        }
        [
            first @ 0xe0..=0xef,
            second @ 0x80..=0xbf,
            third @ 0x80..=0xbf,
            ..,
        ] => {
            let unit = u16::from(first & 0x0f) << 12
                | u16::from(second & 0x3f) << 6
                | u16::from(third & 0x3f);
            (unit >= 0x800).then_some((unit, 3))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(text: &str) -> Vec<u8> {
        let mut bytes = Vec::new();
        encode(text, &mut bytes);
        bytes
    }

    #[test]
    fn nul_and_supplementary_characters_are_encoded_as_in_java() {
        assert_eq!(encoded("a\0é名"), b"a\xc0\x80\xc3\xa9\xe5\x90\x8d");
        assert_eq!(encoded("😀"), b"\xed\xa0\xbd\xed\xb8\x80");
        assert_eq!(decode(b"\xed\xa0\xbd\xed\xb8\x80").unwrap(), "😀");
        assert_eq!(decode(b"a\0").unwrap(), "a\0");
    }

    #[test]
    fn only_nul_and_four_byte_sequences_need_conversion() {
        for byte in 0..=u8::MAX {
            assert_eq!(
                is_unchanged(&[b'a', byte]),
                (1..0xf0).contains(&byte),
                "{byte:#x}"
            );
        }
    }

    #[test]
    fn decode_error_reports_the_offset_of_the_invalid_sequence() {
        let cases: [(&[u8], usize); 9] = [
            (b"ab\xff", 2),
            (b"\x80", 0),
            (b"a\xc3", 1),
            (b"\xe5\x90", 0),
            // U+1F600 in standard UTF-8.
            (b"\xf0\x9f\x98\x80", 0),
            // Unpaired surrogates.
            (b"a\xed\xa0\xbd", 1),
            (b"\xed\xb8\x80", 0),
            (b"\xed\xa0\xbda", 0),
            // Overlong encoding.
            (b"\xc1\x81", 0),
        ];
        for (bytes, offset) in cases {
            assert_eq!(
                decode(bytes),
                Err(MessageError::Encoding { offset }),
                "{bytes:x?}"
            );
        }
    }

    proptest! {
        #[test]
        fn strings_round_trip_and_encoded_len_matches_the_output(text in prop::collection::vec(any::<char>(), 0..40).prop_map(String::from_iter)) {
            let bytes = encoded(&text);
            prop_assert_eq!(encoded_len(&text), bytes.len());
            prop_assert!(bytes.iter().all(|byte| *byte != 0 && *byte < 0xf0));
            prop_assert_eq!(decode(&bytes), Ok(text.into()));
        }

        #[test]
        fn decode_never_panics(bytes: Vec<u8>) {
            if let Ok(text) = decode(&bytes) {
                prop_assert!(text.len() <= bytes.len());
            }
        }
    }
}
