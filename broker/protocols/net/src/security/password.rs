//! Argon2id password hashes.

use std::fmt;

use argon2::password_hash::Error;
use argon2::{ARGON2ID_IDENT, Argon2, Params, PasswordHash, PasswordHasher, PasswordVerifier};
use serde::{Deserialize, Serialize};

pub(super) const MAX_PASSWORD_BYTES: usize = 1_024;
/// Maximum Argon2 memory cost, in KiB, that a stored hash may specify. The limit prevents a typo in
/// the hash parameters from exhausting the broker's memory.
const MAX_MEMORY_COST_KIB: u32 = 1024 * 1024;

/// A salted hash in PHC string format.
#[derive(Clone, PartialEq, Eq, Hash, Deserialize, Serialize)]
#[serde(try_from = "String")]
pub(super) struct Hash(String);

impl Hash {
    /// Hashes a password with the parameters that OWASP recommends: 19 MiB of memory and two
    /// passes.
    pub(super) fn new(password: &str) -> Result<Self, Error> {
        Self::with_params(password, Params::DEFAULT)
    }

    /// Hashes a password with the cheapest Argon2 parameters, for the in-memory login cache. The
    /// result is easy to brute-force, so it must never be written to disk.
    pub(super) fn for_cache(password: &str) -> Result<Self, Error> {
        Self::with_params(password, Params::new(Params::MIN_M_COST, 1, 1, None)?)
    }

    fn with_params(password: &str, params: Params) -> Result<Self, Error> {
        Ok(Self(
            Argon2::from(params)
                .hash_password(password.as_bytes())?
                .to_string(),
        ))
    }

    pub(super) fn matches(&self, password: &str) -> bool {
        Argon2::default()
            .verify_password(password.as_bytes(), self.0.as_str())
            .is_ok()
    }
}

impl TryFrom<String> for Hash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_valid = PasswordHash::new(&text).is_ok_and(|hash| {
            hash.algorithm == ARGON2ID_IDENT
                && hash.hash.is_some()
                && Params::try_from(&hash)
                    .is_ok_and(|params| params.m_cost() <= MAX_MEMORY_COST_KIB)
        });
        is_valid
            .then_some(Self(text))
            .ok_or("expected a hash such as `$argon2id$v=19$m=19456,t=2,p=1$SALT$HASH`")
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
