//! Gets tokens from an identity provider, with OAuth's grant for client credentials.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use corriere_core::provider::{Password, TlsFiles};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::blocking;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: u64 = 1024 * 1024;
const ESCAPED_IN_FORMS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// The errors of RFC 6749. No other text of a response is shown, because it could quote the secret.
const ERROR_CODES: [&str; 6] = [
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_scope",
    "unauthorized_client",
    "unsupported_grant_type",
];

/// The options for the token endpoint. They have librdkafka's names.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Endpoint {
    url: String,
    scope: Option<String>,
    tls: TlsFiles,
}

impl Endpoint {
    /// Returns whether `name` is an option for [`Self::set`].
    pub(crate) fn has_option(name: &str) -> bool {
        name.contains("sasl.oauthbearer.") || name == "https.ca.location"
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        match name.trim_start_matches("sasl.oauthbearer.") {
            "token.endpoint.url" if corriere_tls::http_host(value).is_none() => {
                return Err("expected an `https://` or `http://` URL without a user");
            }
            "token.endpoint.url" => value.clone_into(&mut self.url),
            "scope" => self.scope = Some(value.to_owned()),
            "https.ca.location" => self.tls.ca = Some(value.into()),
            "client.id" | "client.secret" => {
                return Err("set the connection factory's `user` and `password`");
            }
            "method" => {
                return Err("omit it; `kafka.sasl.oauthbearer.token.endpoint.url` selects OIDC");
            }
            "extensions" => return Err("the provider cannot send SASL extensions"),
            _ => {
                return Err(
                    "not supported; to get a token in another way, give the factory a password source",
                );
            }
        }
        Ok(())
    }

    pub(crate) fn is_set(&self) -> bool {
        !self.url.is_empty()
    }

    /// Rejects the options that would have no effect.
    pub(crate) fn check(&self, uses_tokens: bool) -> Result<(), &'static str> {
        if self.is_set() && !uses_tokens {
            return Err("it needs `kafka.sasl.mechanism=OAUTHBEARER`");
        }
        if !self.is_set() && *self != Self::default() {
            return Err(
                "it is missing, and `kafka.sasl.oauthbearer.scope` and `kafka.https.ca.location` need it",
            );
        }
        Ok(())
    }

    /// Returns an access token, and its lifetime if the identity provider names it.
    pub(super) async fn request_token(
        &self,
        client: &str,
        secret: Password,
    ) -> Result<(Password, Option<Duration>), String> {
        let endpoint = self.clone();
        let client = client.to_owned();
        let response = blocking::start(move || endpoint.post(&client, &secret)).await;
        response
            .unwrap_or_else(|_| Err("was not asked, because no thread could start".to_owned()))
            .map_err(|problem| {
                let url = self.url.split('?').next().unwrap_or_default();
                format!("the token endpoint `{url}` {problem}")
            })
    }

    fn post(
        &self,
        client: &str,
        secret: &Password,
    ) -> Result<(Password, Option<Duration>), String> {
        let agent = corriere_tls::http_agent(&self.url, &self.tls, REQUEST_TIMEOUT)
            .map_err(|error| format!("has an invalid `kafka.https.ca.location`: {error}"))?;
        let credentials = format!(
            "{}:{}",
            utf8_percent_encode(client, ESCAPED_IN_FORMS),
            utf8_percent_encode(&secret.0, ESCAPED_IN_FORMS)
        );
        let mut form = vec![("grant_type", "client_credentials")];
        form.extend(self.scope.as_deref().map(|scope| ("scope", scope)));

        let unreachable = |error: ureq::Error| format!("is unreachable: {error}");
        let request = agent.post(&self.url).header("Accept", "application/json");
        let request = request.header(
            "Authorization",
            format!("Basic {}", STANDARD.encode(credentials)),
        );
        let mut response = request.send_form(form).map_err(unreachable)?;
        let body = response
            .body_mut()
            .with_config()
            .limit(MAX_RESPONSE_BYTES)
            .read_to_vec();
        let body: Value = serde_json::from_slice(&body.map_err(unreachable)?).unwrap_or_default();

        let status = response.status();
        if !status.is_success() {
            return Err(
                match ERROR_CODES.into_iter().find(|code| body["error"] == *code) {
                    Some(code) => {
                        format!("refused the client `{client}` with status {status}: {code}")
                    }
                    None => format!("answered the client `{client}` with status {status}"),
                },
            );
        }
        let token = body["access_token"]
            .as_str()
            .ok_or("answered without an `access_token`")?;
        // Some identity providers put the number in quotes.
        let seconds = body["expires_in"]
            .as_u64()
            .or_else(|| body["expires_in"].as_str()?.parse().ok());
        Ok((Password(token.into()), seconds.map(Duration::from_secs)))
    }
}
