//! Defences against attacks through an operator's browser.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;

/// The security headers added to every response. The Content Security Policy forbids inline code.
/// It also requires Trusted Types, so the browser rejects any attempt by a script to parse a string
/// as HTML.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// Adds the security headers. Use it with `axum::middleware::map_response`.
pub async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Returns a header as text. A header that is not ASCII is returned as an empty string.
#[must_use]
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers
        .get(name)
        .map(|value| value.to_str().unwrap_or_default())
}

/// Detects cross-site request forgery from the `Sec-Fetch-Site` and `Origin` headers. Browsers set
/// at least one of them on every state-changing request, and scripts cannot override them.
/// Non-browser clients set neither header.
#[must_use]
pub fn is_cross_origin(headers: &HeaderMap) -> bool {
    match (header(headers, "sec-fetch-site"), header(headers, "origin")) {
        (Some(site), _) => site != "same-origin",
        (None, Some(origin)) => origin
            .split_once("://")
            .is_none_or(|(_, host)| Some(host) != header(headers, "host")),
        (None, None) => false,
    }
}

/// Returns whether a `Host` header is an IP address, `localhost` or one of `names`. These values
/// are safe from DNS rebinding, in which a malicious site makes its own host name resolve to the
/// server's address.
#[must_use]
pub fn is_trusted_host<'a>(header: &str, names: impl IntoIterator<Item = &'a str>) -> bool {
    let Ok(authority) = header.parse::<Authority>() else {
        return false;
    };
    let host = authority.host();
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || names
            .into_iter()
            .chain(["localhost"])
            .any(|name| name.eq_ignore_ascii_case(host))
}
