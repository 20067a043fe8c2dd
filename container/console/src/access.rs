//! Decides who may read and who may act, and logs the actions.

use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use corriere_config::{ConfigError, ConfigErrors, ManagementConfig};
use corriere_core::provider::Password;
use corriere_core::text::Escaped;
use corriere_web::{header, is_cross_origin, is_trusted_host};
use subtle::ConstantTimeEq;

use crate::error::{ApiError, ApiResult};

/// Guesses are not throttled, so a token must be too long to guess.
const MIN_TOKEN_CHARS: usize = 16;
const PROXY_HEADERS: [&str; 3] = ["forwarded", "x-forwarded-for", "x-real-ip"];

/// A user whom the application has authenticated. Its middleware lets a request into a [mounted](crate::router) console by
/// adding this value to the request's extensions.
#[derive(Clone, Debug)]
pub struct Operator {
    name: Arc<str>,
    is_read_only: bool,
}

impl Operator {
    /// Creates an operator who may read and act. `name` appears in the log of each action.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.into(), is_read_only: false }
    }

    /// Lets the operator see everything, also the payloads, but change nothing.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }
}

/// The sender of a request that has been admitted.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    identity: Identity,
    peer: Option<SocketAddr>,
    pub(crate) is_read_only: bool,
}

#[derive(Clone, Debug)]
enum Identity {
    Operator(Arc<str>),
    Token,
    Loopback,
}

impl Caller {
    pub(crate) fn operator(&self) -> Option<&str> {
        match &self.identity {
            Identity::Operator(name) => Some(name),
            Identity::Token | Identity::Loopback => None,
        }
    }

    pub(crate) fn has_token(&self) -> bool {
        matches!(self.identity, Identity::Token)
    }

    /// Logs an action. Call this before the action, which may take effect even if the client disconnects.
    pub(crate) fn audit(&self, action: impl Display) {
        let action = format!("{:.2000}", action.to_string());
        tracing::info!(
            target: "corriere::audit",
            user = %Escaped(&self.identity),
            peer = self.peer.map(tracing::field::display),
            action = %Escaped(action),
            "console action"
        );
    }
}

impl Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Operator(name) => name,
            Self::Token => "(token)",
            Self::Loopback => "(loopback)",
        })
    }
}

/// The rules of `[management]` for the console.
#[derive(Clone, Debug)]
pub(crate) struct Policy {
    token: Option<Password>,
    is_read_only: bool,
    hosts: Vec<String>,
    /// Whether a caller on loopback needs no credentials. That is never so in the application's router, which may be behind a
    /// proxy on the same machine.
    trusts_loopback: bool,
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
            problems.push(ConfigError::Invalid { location: token.location.clone(), reason });
        }
        if let Some(hosts) = &config.console_hosts
            && hosts.value.iter().any(|name| name.contains([':', '*', '/']))
        {
            let reason = "expected host names without a scheme, a port or a wildcard".to_owned();
            problems.push(ConfigError::Invalid { location: hosts.location.clone(), reason });
        }
    }

    /// Returns the rules for a console in the application's router.
    pub(crate) fn mounted(config: &ManagementConfig) -> Self {
        Self {
            token: config.console_token.as_ref().map(|token| token.value.clone()),
            is_read_only: config.console_read_only,
            hosts: config.console_hosts.as_ref().map(|hosts| hosts.value.clone()).unwrap_or_default(),
            trusts_loopback: false,
        }
    }

    /// Returns the rules for a console on the management endpoint.
    pub(crate) fn served(config: &ManagementConfig) -> Self {
        Self { trusts_loopback: true, ..Self::mounted(config) }
    }

    /// Authenticates a request, before its body is read.
    pub(crate) fn authenticate(&self, request: &Request) -> ApiResult<Caller> {
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
        let caller = |identity| Caller { identity, peer, is_read_only: self.is_read_only };
        if let Some(operator) = request.extensions().get::<Operator>() {
            // The application may admit operators by their network, which a rebound page shares.
            if !self.hosts.is_empty() {
                self.check_host(request)?;
            }
            let mut caller = caller(Identity::Operator(Arc::clone(&operator.name)));
            caller.is_read_only |= operator.is_read_only;
            return Ok(caller);
        }
        if let Some(token) = &self.token {
            return check_token(token, request).map(|()| caller(Identity::Token));
        }
        if !self.trusts_loopback || !peer.is_some_and(|peer| peer.ip().to_canonical().is_loopback()) {
            return Err(ApiError::forbidden(
                "the request is not authenticated; add a `corriere::console::Operator` to it in the application's \
                 middleware, or set `management.console_token`",
            ));
        }
        let is_forwarded = PROXY_HEADERS.iter().any(|name| request.headers().contains_key(*name));
        if is_forwarded && self.hosts.is_empty() {
            return Err(ApiError::forbidden(
                "the request has come through a proxy; set `management.console_token`, or, if the proxy \
                 authenticates its users, add its name to `management.console_hosts`",
            ));
        }
        self.check_host(request).map(|()| caller(Identity::Loopback))
    }

    /// Prevents DNS rebinding. A token needs no such check, because a browser does not send it to another host name.
    fn check_host(&self, request: &Request) -> ApiResult<()> {
        // HTTP/2 has the host in the URI.
        let host = header(request.headers(), "host").or(request.uri().host()).unwrap_or_default();
        if is_trusted_host(host, self.hosts.iter().map(String::as_str)) {
            return Ok(());
        }
        Err(ApiError::forbidden(format!(
            "host `{host}` is not allowed; use an IP address, or add the name to `management.console_hosts`"
        )))
    }
}

fn check_token(token: &Password, request: &Request) -> ApiResult<()> {
    let reason = match header(request.headers(), "authorization").and_then(|value| value.split_once(' ')) {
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

/// Checks that an authenticated caller may make this request.
pub(crate) fn authorize(caller: &Caller, request: &Request) -> ApiResult<()> {
    let is_action = !request.method().is_safe();
    // Another site cannot read the answer to a GET, but it could cause the work. `none` is an address that the user has typed.
    let is_typed = !is_action && header(request.headers(), "sec-fetch-site") == Some("none");
    if is_cross_origin(request.headers()) && !is_typed {
        return Err(ApiError::forbidden("the console does not accept cross-origin requests"));
    }
    if !is_action {
        return Ok(());
    }
    if caller.is_read_only {
        return Err(ApiError::forbidden("the console is read-only"));
    }
    // Ignoring a misplaced `?limit=` would turn a small action into a complete one.
    if request.uri().query().is_some() {
        return Err(ApiError::bad_request("only GET requests accept query parameters; use the JSON body"));
    }
    Ok(())
}
