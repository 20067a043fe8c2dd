//! Verifies OIDC access tokens, which must be signed JSON Web Tokens.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{AlgorithmFamily, Validation};
use serde_json::Value;

use super::AuthenticationError::{self, Rejected};
use super::keys::KeyCache;
use super::{ExternalUser, LoginSettingError, OIDC_PREFIX, Validity, signature};

const MALFORMED: AuthenticationError = Rejected(
    "the access token is not a JSON Web Token that is signed with RS256, RS384, RS512, PS256, \
     PS384, PS512, ES256, ES384 or EdDSA",
);
const EXPIRED: &str = "the access token has expired";

/// The settings of [`Oidc`].
#[derive(Clone, Debug)]
pub struct OidcOptions {
    /// The provider's URL, exactly as in the `iss` claim. It must use HTTPS, except on a loopback
    /// address.
    pub issuer: String,
    /// The value that the `aud` claim must contain.
    pub audience: String,
    /// The claim with the user name, such as `sub`.
    pub user_claim: String,
    /// The claim with the groups. Dots select a nested claim, as in `realm_access.roles`.
    pub groups_claim: String,
    /// The PEM file with the CAs of the provider's certificate. `None` selects the system's trust
    /// store.
    pub ca: Option<PathBuf>,
}

/// An OIDC provider whose access tokens the broker accepts.
#[derive(Debug)]
pub struct Oidc {
    options: OidcOptions,
    keys: Arc<KeyCache>,
}

/// Returns whether a client presents a token. An HTTP `Bearer` header has the empty user name.
/// Otherwise, the password must look like a JSON Web Token, whose first part encodes `{"`.
pub(in crate::security) fn is_token(user: Option<&str>, password: &str) -> bool {
    user == Some("")
        || (password.starts_with("ey") && password.len() > 40 && password.split('.').count() == 3)
}

impl Oidc {
    /// Checks the settings and reads the CA file. The provider is not contacted before the first
    /// login.
    ///
    /// # Errors
    /// Fails if the issuer is not a secure URL, or if the CA file is unreadable or invalid.
    pub fn new(options: OidcOptions) -> Result<Self, LoginSettingError> {
        Ok(Self {
            keys: Arc::new(KeyCache::new(&options.issuer, options.ca.as_deref())?),
            options,
        })
    }

    pub(in crate::security) async fn verify(
        &self,
        token: &str,
    ) -> Result<ExternalUser, AuthenticationError> {
        let claims = self.verified_claims(token).await?;
        let Some(name) = claim(&claims, &self.options.user_claim).as_str() else {
            return Err(Rejected(
                "the access token lacks the claim that `broker.oidc.user_claim` names",
            ));
        };

        let groups: Vec<&str> = match claim(&claims, &self.options.groups_claim) {
            Value::Array(groups) => groups.iter().filter_map(Value::as_str).collect(),
            Value::String(scopes) if matches!(&*self.options.groups_claim, "scope" | "scp") => {
                scopes.split_whitespace().collect()
            }
            Value::String(group) => vec![group.as_str()],
            _ => Vec::new(),
        };
        let expiry = claims["exp"]
            .as_f64()
            .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let time = expiry
            .and_then(|expiry| SystemTime::UNIX_EPOCH.checked_add(expiry))
            .ok_or(MALFORMED)?;

        // The library tolerates a clock skew, but such a connection would be closed at once.
        if time <= SystemTime::now() {
            return Err(Rejected(EXPIRED));
        }
        ExternalUser::new(
            OIDC_PREFIX,
            name,
            &groups,
            Validity::Until {
                time,
                reason: EXPIRED,
            },
        )
    }

    async fn verified_claims(&self, token: &str) -> Result<Value, AuthenticationError> {
        let header = jsonwebtoken::decode_header(token).map_err(|_| MALFORMED)?;
        // Anybody could compute an HMAC with a published key as the secret.
        if AlgorithmFamily::Hmac.algorithms().contains(&header.alg) {
            return Err(MALFORMED);
        }

        let keys = self.keys.candidates(&header).await?;
        let mut validation = Validation::new(header.alg);
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&self.options.issuer]);
        validation.set_audience(&[&self.options.audience]);
        validation.validate_nbf = true;
        signature::install();
        for key in &keys {
            match jsonwebtoken::decode::<Value>(token, key, &validation) {
                Ok(token) => return Ok(token.claims),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
                Err(error) => return Err(explain(error.kind())),
            }
        }
        Err(Rejected(
            "the access token is not signed by a key of `broker.oidc.issuer`",
        ))
    }
}

fn explain(error: &ErrorKind) -> AuthenticationError {
    match error {
        ErrorKind::ExpiredSignature => Rejected(EXPIRED),
        ErrorKind::ImmatureSignature => Rejected("the access token is not valid yet"),
        ErrorKind::InvalidIssuer => {
            Rejected("the issuer of the access token is not `broker.oidc.issuer`")
        }
        ErrorKind::InvalidAudience => {
            Rejected("the audience of the access token is not `broker.oidc.audience`")
        }
        ErrorKind::MissingRequiredClaim(_) => {
            Rejected("the access token must have the claims `exp`, `iss` and `aud`")
        }
        _ => MALFORMED,
    }
}

/// Returns the claim `name`, or null. The name is a path only if no claim has it, because names are
/// often URLs.
fn claim<'a>(claims: &'a Value, name: &str) -> &'a Value {
    claims
        .get(name)
        .unwrap_or_else(|| name.split('.').fold(claims, |value, part| &value[part]))
}
