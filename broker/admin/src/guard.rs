//! Middleware that authenticates requests and defends against attacks through an operator's browser.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use corriere_net::security::{AuthenticationError, ClientCertificate};
use corriere_net::web;

use crate::audit::AuditRecord;
use crate::context::{Caller, Context};
use crate::error::{ApiError, ApiResult};
use crate::slots::Slot;

/// The path of the Jolokia protocol, whose `POST` requests only read.
pub(crate) const JOLOKIA_PATH: &str = "/api/jolokia";

/// The security headers added to every response. The Content Security Policy forbids inline code. It also
/// requires Trusted Types, so the browser rejects any attempt by a script to parse a string as HTML.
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

pub(crate) async fn add_security_headers(mut response: Response) -> Response {
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

/// Authenticates a request before its body is read. Also passes the [`Caller`] to the handler and writes the
/// request's audit record. Cancels the request if the user loses a permission that it depends on.
pub(crate) async fn authenticate(
    State(context): State<Arc<Context>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Extension(slot): Extension<Arc<Slot>>,
    mut request: Request,
    next: Next,
) -> ApiResult<Response> {
    let can_modify = !request.method().is_safe() && !request.uri().path().starts_with(JOLOKIA_PATH);
    if can_modify && is_cross_origin(request.headers()) {
        return Err(ApiError::forbidden("the admin API does not accept cross-origin requests"));
    }
    let (user, password) = credentials(request.headers())?.unzip();
    let certificate = request.extensions().get::<ClientCertificate>().cloned();
    let result = match (&user, &certificate) {
        (None, Some(certificate)) => context.network.authenticate_certificate(certificate, peer.ip()).await,
        _ => context.network.authenticate(user.as_deref(), password.as_deref(), peer.ip()).await,
    };
    let principal = result.map_err(|error| match error {
        AuthenticationError::Throttled => ApiError::new(StatusCode::TOO_MANY_REQUESTS, error),
        AuthenticationError::Unavailable(_) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error),
        AuthenticationError::Invalid | AuthenticationError::Rejected(_) => {
            ApiError::new(StatusCode::UNAUTHORIZED, error)
        }
    })?;
    // A browser sends no credentials to an attacker's host name, so only anonymous requests can be rebound.
    if principal.user().is_none() {
        check_host(&context, request.headers())?;
    }
    // Ignoring a misplaced `?selector=` would turn a selective purge into a complete purge.
    if can_modify && request.uri().query().is_some() {
        return Err(ApiError::bad_request("only GET requests accept query parameters; use the JSON body"));
    }
    let guard = slot.begin_request(principal.user())?;
    let record = AuditRecord::begin(principal.clone(), peer, &request, can_modify);
    let caller = Caller::new(context, principal, peer, record.details.clone(), guard);
    request.extensions_mut().insert(caller.clone());
    let response = tokio::select! {
        biased;
        response = next.run(request) => response,
        denial = caller.access_lost() => ApiError::from(denial).into_response(),
    };
    record.finish(&response);
    Ok(response)
}

/// Returns a header as text. A header that is not ASCII is returned as an empty string.
fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Validates the `Host` header to block DNS rebinding. In this attack, a malicious site makes its own host
/// name resolve to the broker's address.
fn check_host(context: &Context, headers: &HeaderMap) -> ApiResult<()> {
    let host = header(headers, "host").unwrap_or_default();
    if context.address.is_trusted_host(host) {
        return Ok(());
    }
    Err(ApiError::forbidden(format!(
        "host `{host}` is not allowed without authentication; use an IP address, configure users, or append \
         `?allowed_hosts=NAME` to `broker.admin`"
    )))
}

/// Detects cross-site request forgery from the `Sec-Fetch-Site` and `Origin` headers. Browsers set at least
/// one of them on every state-changing request, and scripts cannot override them. Non-browser clients set
/// neither header.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    match (header(headers, "sec-fetch-site"), header(headers, "origin")) {
        (Some(site), _) => site != "same-origin",
        (None, Some(origin)) => {
            origin.split_once("://").is_none_or(|(_, host)| Some(host) != header(headers, "host"))
        }
        (None, None) => false,
    }
}

fn credentials(headers: &HeaderMap) -> ApiResult<Option<(String, String)>> {
    let invalid = || {
        ApiError::new(StatusCode::UNAUTHORIZED, "invalid `Authorization` header: expected Basic or Bearer")
    };
    header(headers, "authorization").map(|value| web::credentials(value).ok_or_else(invalid)).transpose()
}
