//! Parses the `ack` argument.

use darling::{Error, FromMeta, Result};

/// A copy of `corriere_config::AckMode`, because that crate depends on this one.
#[derive(Clone, Copy, Debug)]
pub(super) enum AckMode {
    Auto,
    Client,
    DupsOk,
    Individual,
    Transacted,
    Manual,
}

impl FromMeta for AckMode {
    fn from_string(text: &str) -> Result<Self> {
        match text {
            "auto" => Ok(Self::Auto),
            "client" => Ok(Self::Client),
            "dups_ok" => Ok(Self::DupsOk),
            "individual" => Ok(Self::Individual),
            "transacted" => Ok(Self::Transacted),
            "manual" => Ok(Self::Manual),
            _ => Err(Error::custom(format!(
                "`{text}` is not an acknowledge mode; expected `auto`, `client`, `dups_ok`, `individual`, `transacted` or `manual`"
            ))),
        }
    }
}
