//! Implements CORS for the allowed origins, and rejects browser requests from any other origin.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use corriere_broker_net::mapping::excerpt;
use corriere_broker_net::web::{AllowedOrigins, is_fixed_host};

use crate::error::{Error, Result};

/// The path of the API description. Any page may link to it, because reading it has no effect.
pub(crate) const OPENAPI_PATH: &str = "/api/openapi.json";

/// The security headers added to every response. Message bodies are untrusted, so a web browser
/// must not execute them.
const SECURITY_HEADERS: [(&str, &str); 2] = [
    ("content-security-policy", "default-src 'none'; sandbox"),
    ("x-content-type-options", "nosniff"),
];

const PREFLIGHT_HEADERS: [(&str, &str); 3] = [
    ("access-control-allow-methods", "GET, POST, DELETE"),
    (
        "access-control-allow-headers",
        "authorization, content-type, selector, destination",
    ),
    ("access-control-max-age", "600"),
];

/// Rejects a request from a page whose origin is not allowed. Omitting the CORS headers would not
/// be enough, because sending and receiving take effect even if the page cannot read the response.
pub(crate) async fn guard(
    State(allowed): State<Arc<AllowedOrigins>>,
    request: Request,
    next: Next,
) -> Result<Response> {
    let origin = request.headers().get(header::ORIGIN).cloned();
    if let Some(origin) = &origin {
        allowed
            .check(origin.as_bytes())
            .map_err(|reason| Error::new(StatusCode::FORBIDDEN, reason))?;
    } else if request.uri().path() != OPENAPI_PATH && may_be_cross_site(request.headers()) {
        check_same_origin_script(&allowed, request.headers())?;
    }

    let mut response = match *request.method() {
        Method::OPTIONS => (StatusCode::NO_CONTENT, PREFLIGHT_HEADERS).into_response(),
        // The router would handle HEAD as a GET, and discard the body of the received message.
        Method::HEAD => StatusCode::METHOD_NOT_ALLOWED.into_response(),
        _ => next.run(request).await,
    };
    if let Some(origin) = origin {
        response
            .headers_mut()
            .insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        response.headers_mut().insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("*"),
        );
    }

    response
        .headers_mut()
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    Ok((SECURITY_HEADERS, response).into_response())
}

/// Returns whether a request without an `Origin` header could come from a link or an image on
/// another site.
fn may_be_cross_site(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site != "same-origin" && site != "none";
    }
    // Over plain HTTP, browsers send `Sec-Fetch-Site` only to `localhost`.
    is_browser(headers)
}

pub(crate) fn is_browser(headers: &HeaderMap) -> bool {
    // Every browser's user agent contains "Gecko". Testing for "Mozilla" would also match
    // PowerShell.
    headers
        .get(header::USER_AGENT)
        .is_some_and(|agent| String::from_utf8_lossy(agent.as_bytes()).contains("Gecko"))
}

/// Rejects a browser's request without an `Origin` header, unless a script of the broker's own
/// origin has sent it.
fn check_same_origin_script(allowed: &AllowedOrigins, headers: &HeaderMap) -> Result {
    // Only a script can set this header, and a script of another origin would also cause an
    // `Origin` header.
    let is_script = headers
        .get("x-requested-with")
        .is_some_and(|value| value == "XMLHttpRequest");
    if !is_script || headers.contains_key("sec-fetch-site") {
        let reason =
            "a browser must send the `Origin` header; use CORS, or receive with the DELETE method";
        return Err(Error::new(StatusCode::FORBIDDEN, reason));
    }
    // DNS rebinding would give any site the broker's origin.
    check_host(allowed, headers)
}

/// Rejects a request unless its `Host` header is `localhost`, an IP address or the host of an
/// allowed origin. This blocks DNS rebinding, in which a malicious site makes its own host name
/// resolve to the broker's address.
pub(crate) fn check_host(allowed: &AllowedOrigins, headers: &HeaderMap) -> Result {
    let Some(host) = headers.get(header::HOST) else {
        return Ok(());
    };
    let host = host.to_str().unwrap_or_default();
    if is_fixed_host(host)
        || ["http", "https"].iter().any(|scheme| {
            allowed
                .check(format!("{scheme}://{host}").as_bytes())
                .is_ok()
        })
    {
        return Ok(());
    }
    let host = excerpt(host);
    let reason = format!("host `{host}` is not allowed; add `http://{host}` to `allowedOrigins`");
    Err(Error::new(StatusCode::FORBIDDEN, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_without_an_origin_header_needs_a_host_that_cannot_be_rebound() {
        let allowed: AllowedOrigins = "http://shop.example".parse().unwrap();
        for (host, is_allowed) in [
            ("shop.example", true),
            ("10.0.0.1:8080", true),
            ("evil.example", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static(host));
            headers.insert(
                "x-requested-with",
                HeaderValue::from_static("XMLHttpRequest"),
            );
            assert_eq!(
                check_same_origin_script(&allowed, &headers).is_ok(),
                is_allowed,
                "{host}"
            );
        }
    }
}
