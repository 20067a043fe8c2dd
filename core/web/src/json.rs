//! Measures a JSON body before it is parsed.

/// The maximum number of values in a body. The two bytes `{}` can become several hundred bytes, so
/// the size of a body does not limit the size of its parsed form.
pub const MAX_VALUES: usize = 100_000;

/// Returns an upper bound for the number of values that are nested in `json`.
#[must_use]
pub fn count_values(json: &[u8]) -> usize {
    let (mut bytes, mut is_in_string, mut count) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => _ = bytes.next(),
            b'{' | b'[' | b',' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn punctuation_in_strings_is_not_counted() {
        assert_eq!(count_values(br#"{"a,\"{": [1, "\\", {}]}"#), 5);
    }
}
