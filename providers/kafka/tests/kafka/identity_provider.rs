//! An identity provider that signs short-lived tokens, and the node's settings for validating them.

#[path = "../../../../tests/src/http_stub.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the file is shared with the integration tests"
)]
mod http_stub;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use parking_lot::{Mutex, MutexGuard};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};

pub(crate) const SECRET: &str = "hunter2";
pub(crate) const TOKEN_LIFETIME: Duration = Duration::from_secs(10);

static KEY: LazyLock<EcdsaKeyPair> = LazyLock::new(|| {
    let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
    let random = SystemRandom::new();
    let key = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(algorithm, key.as_ref(), &random).unwrap()
});

/// Returns the settings of the listener `OAUTH`. It closes a connection whose token expires without
/// a new login.
pub(crate) fn listener_config() -> String {
    let (x, y) = KEY.public_key().as_ref()[1..].split_at(32);
    let x = URL_SAFE_NO_PAD.encode(x);
    let y = URL_SAFE_NO_PAD.encode(y);
    let keys = json!({ "keys": [{ "kty": "EC", "crv": "P-256", "kid": "key", "use": "sig", "x": x, "y": y }] });
    let port =
        http_stub::listen(move |stream| http_stub::answer(stream, |_| Some((200, keys.clone()))));
    let listener = "listener.name.oauth";
    let package = "org.apache.kafka.common.security.oauthbearer";
    format!(
        "{listener}.sasl.enabled.mechanisms=OAUTHBEARER
        {listener}.oauthbearer.sasl.jaas.config={package}.OAuthBearerLoginModule required;
        {listener}.oauthbearer.sasl.server.callback.handler.class={package}.OAuthBearerValidatorCallbackHandler
        {listener}.oauthbearer.connections.max.reauth.ms=3600000
        sasl.oauthbearer.clock.skew.seconds=0
        sasl.oauthbearer.expected.audience=kafka
        sasl.oauthbearer.expected.issuer=tests
        sasl.oauthbearer.jwks.endpoint.url=http://127.0.0.1:{port}/keys"
    )
}

/// Returns a JWT for the user `shop`.
pub(crate) fn sign_token(audience: &str) -> String {
    let now = jiff::Timestamp::now().as_second();
    let expiry = now + TOKEN_LIFETIME.as_secs() as i64;
    let claims =
        json!({ "iss": "tests", "sub": "shop", "aud": audience, "iat": now - 1, "exp": expiry });
    let parts = [json!({ "alg": "ES256", "kid": "key" }), claims]
        .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
    let text = parts.join(".");
    let signature = KEY.sign(&SystemRandom::new(), text.as_bytes()).unwrap();
    format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
}

pub(crate) struct IdentityProvider {
    pub(crate) url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) is_down: bool,
    pub(crate) issued: usize,
}

impl IdentityProvider {
    pub(crate) fn start() -> Self {
        let state = Arc::<Mutex<State>>::default();
        let served = Arc::clone(&state);
        let port = http_stub::listen(move |stream| {
            http_stub::answer(stream, |request| served.lock().respond(request))
        });
        Self {
            url: format!("http://127.0.0.1:{port}/token"),
            state,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// Issues a token whose audience is the requested scope.
    fn respond(&mut self, request: &http_stub::Request) -> Option<(u16, Value)> {
        if self.is_down {
            return None;
        }
        if request.authorization != format!("Basic {}", STANDARD.encode(format!("shop:{SECRET}"))) {
            return Some((
                401,
                json!({ "error": "invalid_client", "error_description": format!("not {SECRET}") }),
            ));
        }
        let scope = request
            .body
            .strip_prefix("grant_type=client_credentials&scope=")?;
        self.issued += 1;
        Some((
            200,
            json!({ "access_token": sign_token(scope), "expires_in": TOKEN_LIFETIME.as_secs() }),
        ))
    }
}
