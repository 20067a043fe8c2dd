//! Login by `OAUTHBEARER`.
//!
//! librdkafka asks for a token in a callback that must not block, and after a failure it does not
//! ask again for 10 s. So each connection runs [`Tokens::keep_fresh`], and the callback only hands
//! over the latest token.

mod admin;
mod endpoint;

use std::error::Error;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use corriere_core::provider::{ConnectOptions, Password, ProviderError};
use parking_lot::Mutex;
use rdkafka::client::OAuthToken;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

pub(crate) use self::admin::{AdminRequest, Node, administer, check_tls_option, read_setting};
pub(crate) use self::endpoint::Endpoint;

pub(crate) const MECHANISM: &str = "OAUTHBEARER";

/// The least time between two requests for a token.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The limit on that time, which doubles with each failure.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8);
/// The time after which a token is replaced if it does not tell its lifetime, like those of Amazon
/// MSK.
const OPAQUE_TOKEN_INTERVAL: Duration = Duration::from_secs(30);
/// The bounds of the lifetime that librdkafka is told. It only determines when librdkafka asks
/// again.
const MIN_HANDOVER_INTERVAL: Duration = Duration::from_secs(2);
const MAX_HANDOVER_INTERVAL: Duration = Duration::from_secs(60);
/// The limit on a token's claimed lifetime, which keeps the arithmetic from overflowing.
const MAX_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The tokens of one login. All connections with that login share them, so that a readiness check
/// or a further listener does not ask the identity provider again.
pub(crate) struct Tokens {
    /// Without an endpoint, the password is the token.
    endpoint: Endpoint,
    login: ConnectOptions,
    state: Mutex<State>,
    renewing: tokio::sync::Mutex<()>,
}

struct State {
    token: Option<Password>,
    expires_at: Option<Instant>,
    renew_at: Instant,
    /// Why the last renewal has failed.
    failure: Option<ProviderError>,
    retry_delay: Duration,
    /// Whether Kafka has rejected `token`.
    is_rejected: bool,
}

impl State {
    fn empty() -> Self {
        Self {
            token: None,
            expires_at: None,
            renew_at: Instant::now(),
            failure: None,
            retry_delay: RETRY_DELAY,
            is_rejected: false,
        }
    }

    fn needs_new_token(&self) -> bool {
        self.is_rejected || !self.has_valid_token()
    }

    fn has_valid_token(&self) -> bool {
        self.token.is_some() && self.expires_at.is_none_or(|time| Instant::now() < time)
    }
}

impl Tokens {
    /// Returns the tokens of `login`, of which there is a valid one.
    pub(crate) async fn of(
        endpoint: &Endpoint,
        login: &ConnectOptions,
    ) -> Result<Arc<Self>, ProviderError> {
        let has_password = login.password.is_some() || login.password_source.is_some();
        if !has_password || (endpoint.is_set() && login.user.is_none()) {
            let reason = "a login to Kafka by `OAUTHBEARER` needs a token in `password_file` or from a password source, or \
                          `kafka.sasl.oauthbearer.token.endpoint.url` with the client's id and secret in `user` and `password`";
            return Err(ProviderError::Security {
                reason: reason.to_owned(),
            });
        }
        let tokens = Self::shared(endpoint, login);
        let needs_new_token = tokens.state.lock().needs_new_token();
        if needs_new_token {
            tokens.renew_if_due().await?;
        }
        Ok(tokens)
    }

    fn shared(endpoint: &Endpoint, login: &ConnectOptions) -> Arc<Self> {
        static IN_USE: Mutex<Vec<Weak<Tokens>>> = Mutex::new(Vec::new());
        let is_same = |other: &Arc<Self>| {
            other.endpoint == *endpoint
                && other.login.user == login.user
                && other.login.password == login.password
                && other.login.password_source == login.password_source
        };
        let mut in_use = IN_USE.lock();
        in_use.retain(|tokens| tokens.strong_count() > 0);
        if let Some(tokens) = in_use.iter().filter_map(Weak::upgrade).find(is_same) {
            return tokens;
        }
        let tokens = Arc::new(Self {
            endpoint: endpoint.clone(),
            login: login.clone(),
            state: Mutex::new(State::empty()),
            renewing: tokio::sync::Mutex::default(),
        });
        in_use.push(Arc::downgrade(&tokens));
        tokens
    }

    /// Renews the token at half of its lifetime. Returns only when it has expired without a
    /// successor.
    pub(crate) async fn keep_fresh(&self) -> ProviderError {
        loop {
            if let Err(error) = self.renew_if_due().await {
                return error;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Reports that Kafka has rejected the token, for example because its signing key has been
    /// withdrawn.
    pub(crate) fn on_rejected(&self) {
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.is_rejected, true) {
            state.renew_at = Instant::now();
        }
    }

    /// Fails only if no valid token is left.
    async fn renew_if_due(&self) -> Result<(), ProviderError> {
        let _turn = self.renewing.lock().await;
        let is_due = self.state.lock().renew_at <= Instant::now();
        if is_due {
            let fetched = self.fetch().await;
            self.store(fetched);
        }
        let state = self.state.lock();
        match &state.failure {
            Some(failure) if !state.has_valid_token() => Err(failure.clone()),
            _ => Ok(()),
        }
    }

    fn store(&self, fetched: Result<(Password, Option<Duration>), ProviderError>) {
        let mut state = self.state.lock();
        let now = Instant::now();
        match fetched {
            Ok((token, lifetime)) => {
                let lifetime = lifetime.map(|lifetime| lifetime.min(MAX_LIFETIME));
                let interval = lifetime.map_or(OPAQUE_TOKEN_INTERVAL, |lifetime| lifetime / 2);
                *state = State {
                    token: Some(token),
                    expires_at: lifetime.map(|lifetime| now + lifetime),
                    renew_at: now + interval.max(RETRY_DELAY),
                    ..State::empty()
                };
            }
            Err(error) => {
                if state.failure.is_none() && state.has_valid_token() {
                    tracing::warn!(%error, "cannot renew the token for Kafka; using the current one until it expires");
                }
                state.renew_at = now + state.retry_delay;
                state.retry_delay = MAX_RETRY_DELAY.min(2 * state.retry_delay);
                state.failure = Some(error);
            }
        }
    }

    /// Returns a new token, and its remaining lifetime if that is known.
    async fn fetch(&self) -> Result<(Password, Option<Duration>), ProviderError> {
        let unavailable = |reason: String| ProviderError::LoginUnavailable { reason };
        let password = self.login.current_password().await?;
        let password = password.ok_or_else(|| unavailable("there is no password".to_owned()))?;
        let (token, lifetime) = match &self.login.user {
            Some(client) if self.endpoint.is_set() => self
                .endpoint
                .request_token(client, password)
                .await
                .map_err(unavailable)?,
            _ => (password, None),
        };

        // librdkafka's own check would quote the token in its error.
        if token.0.is_empty() || !token.0.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(unavailable(
                "the token for Kafka is not one word of printable ASCII".to_owned(),
            ));
        }

        let lifetime = lifetime.or_else(|| lifetime_of_jwt(&token.0));
        if lifetime == Some(Duration::ZERO) {
            return Err(unavailable("the token for Kafka has expired".to_owned()));
        }
        Ok((token, lifetime))
    }

    fn current(&self) -> String {
        self.state
            .lock()
            .token
            .as_ref()
            .map_or_default(|token| String::from(&*token.0))
    }
}

/// Implements `ClientContext::generate_oauth_token`.
pub(crate) fn hand_over(tokens: Option<&Tokens>) -> Result<OAuthToken, Box<dyn Error>> {
    let tokens = tokens.ok_or("the connection does not log in with a token")?;
    let until_renewal = tokens
        .state
        .lock()
        .renew_at
        .saturating_duration_since(Instant::now());
    let lifetime = until_renewal.clamp(MIN_HANDOVER_INTERVAL, MAX_HANDOVER_INTERVAL);
    Ok(OAuthToken {
        token: tokens.current(),
        // The name appears only in errors. Kafka takes the principal from the token.
        principal_name: tokens.login.user.as_deref().unwrap_or("token").to_owned(),
        lifetime_ms: jiff::Timestamp::now().as_millisecond() + lifetime.as_millis() as i64,
    })
}

/// Returns the time until `token` expires, or `None` if it is not a JWT with that claim.
fn lifetime_of_jwt(token: &str) -> Option<Duration> {
    #[derive(Deserialize)]
    struct Claims {
        exp: f64,
    }
    let claims = URL_SAFE_NO_PAD
        .decode(token.split('.').nth(1)?.trim_end_matches('='))
        .ok()?;
    let Claims { exp } = serde_json::from_slice(&claims).ok()?;
    let now = jiff::Timestamp::now().as_millisecond() as f64 / 1000.0;
    Duration::try_from_secs_f64((exp - now).max(0.0)).ok()
}
