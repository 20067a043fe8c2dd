//! Words the rejection of a request in terms of the request, instead of Rust's types and parsers.

/// A rejection can quote a name or a string of any length.
const MAX_CHARS: usize = 2000;

/// How serde begins to describe a value that does not have the expected type.
const MISMATCHES: [&str; 4] = [
    "invalid type: ",
    "invalid value: ",
    "invalid length ",
    "unknown variant `",
];

/// Rewrites the text with which axum or serde has rejected a JSON body, a query or a path. A text
/// of an unknown form is kept.
///
/// ```
/// let text = "limit: invalid type: string \"7\", expected a boolean at line 1 column 13";
/// assert_eq!(corriere_web::explain_rejection(text), "`limit` must be true or false");
/// ```
#[must_use]
pub fn explain_rejection(text: &str) -> String {
    let (cause, position) = text.rsplit_once(" at line ").unwrap_or((text, ""));
    let explanation = match cause.split_once(": ") {
        Some(("Failed to parse the request body as JSON", cause)) => {
            if cause.contains("EOF while parsing") {
                "the body is not valid JSON: it ends too early".to_owned()
            } else {
                format!("the body is not valid JSON at line {position}")
            }
        }
        Some(("Invalid URL", cause)) => {
            let cause = cause.replace("to a `u64`", "as a number");
            format!("invalid path: {cause}")
        }
        Some((start, cause)) if start.starts_with("Failed to deserialize") => explain_field(cause),
        _ => explain_field(cause),
    };
    format!("{explanation:.MAX_CHARS$}")
}

/// Explains a `cause` that may start with the path of a field.
fn explain_field(cause: &str) -> String {
    let is_mismatch = |text: &str| MISMATCHES.iter().any(|start| text.starts_with(start));
    let (field, cause) = match cause.split_once(": ") {
        Some((path, cause)) if !path.contains(' ') => (format!("`{path}`"), cause),
        _ => ("the request".to_owned(), cause),
    };
    if let Some((_, expected)) = cause.rsplit_once(", expected ")
        && is_mismatch(cause)
    {
        return format!("{field} must be {}", json_type(expected));
    }
    match cause {
        "invalid digit found in string" | "cannot parse integer from empty string" => {
            format!("{field} must be {}", json_type("u64"))
        }
        "number too large to fit in target type" => format!("{field} is too large"),
        // The path of an unknown field only repeats its name.
        _ if cause.starts_with("unknown field") || !field.starts_with('`') => cause.to_owned(),
        _ => format!("{field}: {cause}"),
    }
}

fn json_type(expected: &str) -> &str {
    match expected {
        "u8" => "a whole number from 0 to 255",
        "u16" | "u32" | "u64" | "usize" => "a whole number that is not negative",
        "i32" | "i64" => "a whole number",
        "f64" => "a number",
        "a boolean" => "true or false",
        "a sequence" => "an array",
        "a map" => "an object",
        _ if expected.starts_with("struct ") => "an object",
        _ => expected,
    }
}
