//! The entry point of the fuzz target. It covers the conversion of a request to a message, but not
//! hyper's HTTP parsing.

use axum::http::HeaderMap;
use corriere_core::Timestamp;

use crate::message;
use crate::parameters::Parameters;

/// Converts a request to a message and then to a response. The first two lines of the input are the
/// query string and the media type, and the rest is the body.
///
/// # Panics
/// Panics if the `properties` header of the response is not valid JSON.
pub fn fuzz(data: &[u8]) {
    let parts: Vec<_> = data.splitn(3, |byte| *byte == b'\n').collect();
    let [query, content_type, content] = parts[..] else {
        return;
    };
    let Ok(mut parameters) = Parameters::from_query(str::from_utf8(query).ok()) else {
        return;
    };
    drop(parameters.take_destination(None, &HeaderMap::new()));
    let Ok(message) = message::decode(
        parameters,
        str::from_utf8(content_type).ok(),
        content,
        Timestamp(1),
    ) else {
        return;
    };
    let (headers, _) = message::encode(&message, 1, "text/plain");
    serde_json::from_slice::<serde_json::Value>(headers["properties"].as_bytes())
        .expect("the properties should be valid JSON");
}
