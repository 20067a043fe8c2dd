//! Decides who may read and who may act.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use corriere_config::internal::ConfigErrorInternals;
use corriere_config::{ConfigError, ConfigErrors, ManagementConfig};
use corriere_core::provider::Password;
use corriere_web::{header, is_cross_origin, is_trusted_host};
use subtle::ConstantTimeEq;

use crate::audit::{AuditKind, AuditLog};
use crate::error::{ApiError, ApiResult};

/// The minimum length of a token. Failed sign-ins are not throttled, so a token must be too long to
/// guess.
const MIN_TOKEN_CHARS: usize = 16;
/// The header that the page adds to its requests.
const PAGE_HEADER: &str = "x-corriere-console";

/// A user of the console whom the application has authenticated.
///
/// To let a request into a [mounted](crate::router) console, add an `Operator` to the request's
/// extensions in your middleware.
#[derive(Clone, Debug)]
pub struct Operator {
    name: Arc<str>,
    is_read_only: bool,
    may_send: bool,
}

impl Operator {
    /// Creates an operator who may read and act, but not send or edit messages. `name` appears in
    /// the log of each action.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            is_read_only: false,
            may_send: false,
        }
    }

    /// Makes the operator read-only. The operator can see everything, including payloads, but
    /// cannot change anything.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self {
            is_read_only: true,
            ..self
        }
    }

    /// Also lets the operator edit dead letters, and send any message to a destination that the
    /// service listens to.
    ///
    /// A handler cannot tell such a message from a genuine message. This permission therefore lets
    /// the operator trigger anything that the handlers can do.
    ///
    /// The method has no effect on a [read-only](Self::read_only) operator.
    #[must_use]
    pub fn may_send(self) -> Self {
        Self {
            may_send: true,
            ..self
        }
    }
}

/// The sender of a request that has been admitted.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    identity: Identity,
    peer: Option<SocketAddr>,
    pub(crate) is_read_only: bool,
    pub(crate) may_send: bool,
    log: Arc<AuditLog>,
}

#[derive(Clone, Debug)]
enum Identity {
    Operator(Arc<str>),
    Token,
}

impl Caller {
    pub(crate) fn operator(&self) -> Option<&str> {
        match &self.identity {
            Identity::Operator(name) => Some(name),
            Identity::Token => None,
        }
    }

    pub(crate) fn has_token(&self) -> bool {
        matches!(self.identity, Identity::Token)
    }

    /// Returns the caller's name for the audit trail.
    pub(crate) fn name(&self) -> &str {
        self.operator().unwrap_or("(token)")
    }

    /// Fails unless the caller may send. Every request that lets the caller choose the body or the
    /// properties of a message must pass this check.
    pub(crate) fn check_may_send(&self) -> ApiResult<()> {
        if self.may_send {
            return Ok(());
        }
        Err(ApiError::forbidden(
            "this operator may not send or edit messages; the application must admit them with \
             `Operator::may_send`",
        ))
    }

    /// Logs an action. Call this before the action, which may take effect even if the client
    /// disconnects.
    pub(crate) fn audit(&self, action: impl Display) {
        self.audit_as(AuditKind::Change, action);
    }

    pub(crate) fn audit_as(&self, kind: AuditKind, action: impl Display) {
        self.log
            .write(kind, self.name(), self.peer, &action.to_string());
    }
}

/// The rules of `[management]` for the console.
///
/// The policy never trusts a caller because of its address, not even on loopback. A proxy on the
/// same machine connects from loopback, so a remote caller can look local. A handler that calls a
/// URL chosen by a customer can also connect from loopback.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    token: Option<Password>,
    is_read_only: bool,
    hosts: Vec<String>,
    log: Arc<AuditLog>,
}

impl Policy {
    pub(crate) fn check(config: &ManagementConfig, problems: &mut ConfigErrors) {
        if let Some(token) = &config.console_token
            && (token.value.0.len() < MIN_TOKEN_CHARS
                || !token.value.0.bytes().all(|it| it.is_ascii_graphic()))
        {
            let reason = format!(
                "expected at least {MIN_TOKEN_CHARS} printable ASCII characters without spaces, such as the output of \
                 `openssl rand -hex 16`"
            );
            problems.push(ConfigError::invalid(token.location.clone(), reason));
        }

        if let Some(hosts) = &config.console_hosts
            && hosts
                .value
                .iter()
                .any(|name| name.contains([':', '*', '/']))
        {
            let reason = "expected host names without a scheme, a port or a wildcard".to_owned();
            problems.push(ConfigError::invalid(hosts.location.clone(), reason));
        }
    }

    pub(crate) fn new(config: &ManagementConfig) -> Self {
        Self {
            token: config
                .console_token
                .as_ref()
                .map(|token| token.value.clone()),
            is_read_only: config.console_read_only,
            hosts: config
                .console_hosts
                .as_ref()
                .map_or_default(|hosts| hosts.value.clone()),
            log: Arc::default(),
        }
    }

    /// Generates a token and returns it, unless one is configured.
    pub(crate) fn generate_missing_token(&mut self) -> io::Result<Option<Password>> {
        if self.token.is_some() {
            return Ok(None);
        }
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
        self.token = Some(Password(
            format!("{:032x}", u128::from_be_bytes(bytes)).into(),
        ));
        Ok(self.token.clone())
    }

    /// Authenticates a request, before its body is read.
    pub(crate) fn authenticate(&self, request: &Request) -> ApiResult<Caller> {
        let peer = request
            .extensions()
            .get::<ConnectInfo<SocketAddr>>()
            .map(|info| info.0);
        let caller = |identity| Caller {
            identity,
            peer,
            is_read_only: self.is_read_only,
            may_send: !self.is_read_only,
            log: Arc::clone(&self.log),
        };

        if let Some(operator) = request.extensions().get::<Operator>() {
            // The application may admit everyone on a trusted network as an operator. A hostile web
            // page can send requests from that network through DNS rebinding, so check the host.
            if !self.hosts.is_empty() {
                self.check_host(request)?;
            }

            let mut caller = caller(Identity::Operator(Arc::clone(&operator.name)));
            caller.is_read_only |= operator.is_read_only;
            caller.may_send = operator.may_send && !caller.is_read_only;
            return Ok(caller);
        }

        let Some(token) = &self.token else {
            return Err(ApiError::forbidden(
                "the request is not authenticated; add a `corriere::console::Operator` to it in the application's \
                 middleware, or set `management.console_token`",
            ));
        };

        let checked = check_token(token, request);
        // A page that has not signed in yet sends no token at all. That is normal, so only a wrong
        // token is logged.
        if checked.is_err() && request.headers().contains_key("authorization") {
            self.log.write(
                AuditKind::Refusal,
                "(unknown)",
                peer,
                "sign in with a wrong token",
            );
        }
        checked.map(|()| caller(Identity::Token))
    }

    /// Prevents DNS rebinding. A request with a token does not need this check, because a browser
    /// does not send the token to another host name.
    fn check_host(&self, request: &Request) -> ApiResult<()> {
        // HTTP/2 has the host in the URI.
        let host = header(request.headers(), "host")
            .or(request.uri().host())
            .unwrap_or_default();
        if is_trusted_host(host, self.hosts.iter().map(String::as_str)) {
            return Ok(());
        }
        Err(ApiError::forbidden(format!(
            "host `{host}` is not allowed; use an IP address, or add the name to `management.console_hosts`"
        )))
    }
}

fn check_token(token: &Password, request: &Request) -> ApiResult<()> {
    let reason = match header(request.headers(), "authorization")
        .and_then(|value| value.split_once(' '))
    {
        Some((scheme, given)) if scheme.eq_ignore_ascii_case("bearer") => {
            if bool::from(given.as_bytes().ct_eq(token.0.as_bytes())) {
                return Ok(());
            }
            "invalid token"
        }
        _ => "expected the header `Authorization: Bearer TOKEN`, with `management.console_token`",
    };
    Err(ApiError::new(StatusCode::UNAUTHORIZED, reason))
}

/// Refuses a request that a browser makes on behalf of another site.
///
/// This includes GET requests. The other site could not read the response, but it could still make
/// the console do the work.
fn check_site(caller: &Caller, request: &Request) -> ApiResult<()> {
    let headers = request.headers();
    let is_allowed = match header(headers, "sec-fetch-site") {
        // The user has typed the address.
        Some("none") => request.method().is_safe(),
        // Over plain HTTP, a browser sends only `Origin`. That header differs from `Host` if a
        // proxy rewrites `Host`, so a token or the page's own header is accepted instead. Another
        // site cannot add either of them without a preflight request, which the console does not
        // grant.
        None if caller.has_token() || headers.contains_key(PAGE_HEADER) => true,
        _ => !is_cross_origin(headers),
    };

    if !is_allowed {
        return Err(ApiError::forbidden(
            "the console does not accept cross-origin requests",
        ));
    }
    Ok(())
}

/// Checks that an authenticated caller may make this request.
pub(crate) fn authorize(caller: &Caller, request: &Request) -> ApiResult<()> {
    check_site(caller, request)?;
    if request.method().is_safe() {
        return Ok(());
    }

    if caller.is_read_only {
        return Err(ApiError::forbidden("the console is read-only"));
    }
    // Refuse a query string instead of ignoring it. If a caller put `limit` in the URL by mistake,
    // an action that was meant for a few messages would otherwise affect all of them.
    if request.uri().query().is_some() {
        return Err(ApiError::bad_request(
            "only GET requests accept query parameters; use the JSON body",
        ));
    }
    Ok(())
}
