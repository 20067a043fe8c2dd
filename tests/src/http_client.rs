//! A blocking HTTP client for local servers.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use crate::client_helpers::HANG_TIMEOUT;

/// Returns a client that ignores proxy settings, and treats an error status as a normal response.
#[must_use]
pub fn agent() -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .http_status_as_error(false)
        .proxy(None);
    config
        .timeout_global(Some(HANG_TIMEOUT))
        .build()
        .new_agent()
}

/// Sends a GET request to `address`, which is `HOST:PORT`, and returns the response's status and
/// body.
pub fn get(address: &str, path: &str) -> (u16, String) {
    let mut response = agent()
        .get(format!("http://{address}{path}"))
        .call()
        .unwrap();
    (
        response.status().as_u16(),
        response.body_mut().read_to_string().unwrap(),
    )
}
