//! Checks an operator's edit of a message's body.

use serde::de::IgnoredAny;

/// Refuses an edit that breaks a JSON object or array. A body such as `42` may be plain text.
///
/// # Errors
/// Returns the reason for the operator, which does not quote the body.
pub fn check_stays_json(original: &[u8], edited: &[u8]) -> Result<(), String> {
    let parse = serde_json::from_slice::<IgnoredAny>;
    let was_json =
        matches!(original.trim_ascii_start(), [b'{' | b'[', ..]) && parse(original).is_ok();
    match parse(edited) {
        Err(error) if was_json => Err(format!(
            "the edited body is not valid JSON; check line {}, column {}",
            error.line(),
            error.column()
        )),
        _ => Ok(()),
    }
}
