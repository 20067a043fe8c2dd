//! Fetches and caches the signing keys of an OIDC provider.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::TlsFiles;
use jsonwebtoken::{Algorithm, DecodingKey, Header};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};
use ureq::Agent;
use ureq::http::Uri;

use super::{AuthenticationError, LoginSettingError, is_loopback};

/// The age at which keys are fetched again, so that a key that the provider has withdrawn stops
/// working.
const MAX_KEY_AGE: Duration = Duration::from_secs(300);
/// How long a login waits for that refresh before it uses the old keys.
const REFRESH_WAIT: Duration = Duration::from_secs(1);
/// The shortest time between two fetches. Any peer can cause a fetch by naming an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 1024 * 1024;

#[derive(Debug)]
pub(super) struct KeyCache {
    issuer: String,
    agent: Agent,
    state: Mutex<State>,
    /// Held during a fetch, so that concurrent logins share it.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct State {
    /// The keys of the last successful fetch. They stay in use while the provider is down.
    keys: Vec<Key>,
    /// The time at which the last completed fetch began.
    fetched_at: Option<Instant>,
    has_failed: bool,
}

#[derive(Debug)]
struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with, if the provider names one.
    algorithm: Option<Algorithm>,
    key: DecodingKey,
}

impl KeyCache {
    pub(super) fn new(issuer: &str, ca: Option<&Path>) -> Result<Self, LoginSettingError> {
        let Some(host) = secure_host(issuer) else {
            let reason = "`issuer` must be an `https://` URL; `http://` is allowed only for a loopback address";
            return Err(LoginSettingError(reason.to_owned()));
        };
        let files = TlsFiles {
            ca: ca.map(Path::to_owned),
            ..TlsFiles::default()
        };
        let tls = corriere_tls::https_config(&files)
            .map_err(|error| LoginSettingError(error.to_string()))?;

        // A redirect could lead to a URL without TLS.
        let mut config = Agent::config_builder()
            .tls_config(tls)
            .timeout_global(Some(REQUEST_TIMEOUT))
            .max_redirects(0);
        if is_loopback(&host) {
            config = config.proxy(None);
        }

        let agent = config.build().into();
        Ok(Self {
            issuer: issuer.to_owned(),
            agent,
            state: Mutex::default(),
            fetching: Arc::default(),
        })
    }

    /// Returns the keys that may have signed a token with this header. The result is empty only if
    /// a fetch that began during this call found no such key, so the first token after a key
    /// rotation is accepted.
    pub(super) async fn candidates(
        self: &Arc<Self>,
        header: &Header,
    ) -> Result<Vec<DecodingKey>, AuthenticationError> {
        let now = Instant::now();
        let is_unknown = |state: &State| {
            state.matching(header).is_empty() && state.fetched_at.is_none_or(|time| time < now)
        };
        let is_stale = |state: &State| {
            state
                .fetched_at
                .is_some_and(|time| time + MAX_KEY_AGE < now)
        };
        self.refresh_if(is_unknown).await;
        let _ = timeout(REFRESH_WAIT, self.refresh_if(is_stale)).await;
        let state = self.state.lock();
        let keys = state.matching(header);
        if keys.is_empty() && state.has_failed {
            return Err(AuthenticationError::Unavailable(
                "the broker cannot fetch the signing keys of the OIDC provider; see its log",
            ));
        }
        Ok(keys)
    }

    /// Fetches the keys if that is needed, and still is after the fetches of other logins. A fetch
    /// outlives a cancelled call.
    async fn refresh_if(self: &Arc<Self>, is_needed: impl Fn(&State) -> bool) {
        if !is_needed(&self.state.lock()) {
            return;
        }
        let turn = Arc::clone(&self.fetching).lock_owned().await;
        if !is_needed(&self.state.lock()) {
            return;
        }

        let fetched_at = self.state.lock().fetched_at;
        if let Some(time) = fetched_at {
            sleep_until(time + MIN_FETCH_INTERVAL).await;
        }
        let (cache, began) = (Arc::clone(self), Instant::now());
        let fetch = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let result = cache.fetch();
            let mut state = cache.state.lock();
            (state.fetched_at, state.has_failed) = (Some(began), result.is_err());
            match result {
                Ok(keys) => state.keys = keys,
                Err(error) => {
                    tracing::error!(
                        issuer = cache.issuer,
                        error,
                        "cannot fetch the OIDC signing keys"
                    );
                }
            }
        });
        if let Err(error) = fetch.await {
            tracing::error!(%error, "the task that fetches the OIDC signing keys failed");
        }
    }

    /// Reads the discovery document, and then the key set that it names. This method blocks.
    fn fetch(&self) -> Result<Vec<Key>, String> {
        let url = format!(
            "{}/.well-known/openid-configuration",
            self.issuer.trim_end_matches('/')
        );
        let discovery = self.get(&url)?;
        if discovery["issuer"] != self.issuer {
            let found = discovery["issuer"].to_string();
            return Err(format!(
                "the provider calls itself {found:.200}; set `broker.oidc.issuer` to that"
            ));
        }

        let url = discovery["jwks_uri"].as_str().unwrap_or_default();
        // A provider on another machine must not direct the broker to a local port.
        if secure_host(url).is_none()
            || (self.issuer.starts_with("https:") && !url.starts_with("https:"))
        {
            return Err(format!(
                "`jwks_uri` is `{url:.200}`; expected an `https://` URL"
            ));
        }

        match self.get(url)?["keys"].as_array() {
            Some(keys) => Ok(keys.iter().filter_map(Key::parse).collect()),
            None => Err(format!("`{url}` is not a JSON Web Key Set")),
        }
    }

    fn get(&self, url: &str) -> Result<Value, String> {
        let failed = |error: ureq::Error| format!("request for `{url}` failed: {error}");
        let response = self.agent.get(url).call().map_err(failed)?;
        if !response.status().is_success() {
            return Err(format!("`{url}` responded with HTTP {}", response.status()));
        }
        let body = response
            .into_body()
            .with_config()
            .limit(MAX_RESPONSE_BYTES)
            .read_to_vec()
            .map_err(failed)?;
        serde_json::from_slice(&body).map_err(|error| format!("`{url}` is not JSON: {error}"))
    }
}

impl State {
    fn matching(&self, header: &Header) -> Vec<DecodingKey> {
        let matches = |key: &&Key| {
            (header.kid.is_none() || header.kid == key.id)
                && key
                    .algorithm
                    .is_none_or(|algorithm| algorithm == header.alg)
                && key.key.family().algorithms().contains(&header.alg)
        };
        self.keys
            .iter()
            .filter(matches)
            .map(|key| key.key.clone())
            .collect()
    }
}

impl Key {
    /// Returns `None` for an encryption key or an unsupported kind of key, which providers publish
    /// in the same set.
    fn parse(json: &Value) -> Option<Self> {
        if json["use"].as_str().is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let text = |name: &str| json[name].as_str();
        let key = match text("kty")? {
            "RSA" => DecodingKey::from_rsa_components(text("n")?, text("e")?),
            "EC" => DecodingKey::from_ec_components(text("x")?, text("y")?),
            "OKP" => DecodingKey::from_ed_components(text("x")?),
            _ => return None,
        };
        let algorithm = text("alg").map(str::parse).transpose().ok()?;
        Some(Self {
            id: text("kid").map(str::to_owned),
            algorithm,
            key: key.ok()?,
        })
    }
}

/// Returns the host of `url`, unless the URL is invalid or its traffic could be tampered with.
fn secure_host(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let host = uri.host()?;
    match uri.scheme_str()? {
        "https" => Some(host.to_owned()),
        "http" if is_loopback(host) => Some(host.to_owned()),
        _ => None,
    }
}
