//! Middleware that authenticates requests and defends against attacks through an operator's
//! browser.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use corriere_broker_net::security::{AuthenticationError, ClientCertificate};
use corriere_broker_net::web;
use corriere_web::{header, is_cross_origin};

use crate::audit::AuditRecord;
use crate::context::{Caller, Context};
use crate::error::{ApiError, ApiResult};
use crate::slots::Slot;

/// The path of the Jolokia protocol, whose `POST` requests only read.
pub(crate) const JOLOKIA_PATH: &str = "/api/jolokia";

/// Authenticates a request before its body is read. Also passes the [`Caller`] to the handler and
/// writes the request's audit record. Cancels the request if the user loses a permission that it
/// depends on.
pub(crate) async fn authenticate(
    State(context): State<Arc<Context>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    Extension(slot): Extension<Arc<Slot>>,
    mut request: Request,
    next: Next,
) -> ApiResult<Response> {
    let can_modify = !request.method().is_safe() && !request.uri().path().starts_with(JOLOKIA_PATH);
    if can_modify && is_cross_origin(request.headers()) {
        return Err(ApiError::forbidden(
            "the admin API does not accept cross-origin requests",
        ));
    }

    let (user, password) = credentials(request.headers())?.unzip();
    let certificate = request.extensions().get::<ClientCertificate>().cloned();
    let result = match (&user, &certificate) {
        (None, Some(certificate)) => {
            context
                .network
                .authenticate_certificate(certificate, peer.ip())
                .await
        }
        _ => {
            context
                .network
                .authenticate(user.as_deref(), password.as_deref(), peer.ip())
                .await
        }
    };
    let principal = result.map_err(|error| match error {
        AuthenticationError::Throttled => ApiError::new(StatusCode::TOO_MANY_REQUESTS, error),
        AuthenticationError::Unavailable(_) => {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error)
        }
        AuthenticationError::Invalid | AuthenticationError::Rejected(_) => {
            ApiError::new(StatusCode::UNAUTHORIZED, error)
        }
    })?;

    // A browser sends no credentials to an attacker's host name, so only anonymous requests can be
    // rebound.
    if principal.user().is_none() {
        check_host(&context, request.headers())?;
    }

    // Ignoring a misplaced `?selector=` would turn a selective purge into a complete purge.
    if can_modify && request.uri().query().is_some() {
        return Err(ApiError::bad_request(
            "only GET requests accept query parameters; use the JSON body",
        ));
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

/// Validates the `Host` header to block DNS rebinding. In this attack, a malicious site makes its
/// own host name resolve to the broker's address.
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

fn credentials(headers: &HeaderMap) -> ApiResult<Option<(String, String)>> {
    let invalid = || {
        ApiError::new(
            StatusCode::UNAUTHORIZED,
            "invalid `Authorization` header: expected Basic or Bearer",
        )
    };
    header(headers, "authorization")
        .map(|value| web::credentials(value).ok_or_else(invalid))
        .transpose()
}
