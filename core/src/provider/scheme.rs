//! The registry that maps URL schemes to providers.

use std::sync::Arc;

use super::{Provider, ProviderError};
use crate::cargo_feature;

/// Associates a URL scheme such as `vm` with a provider. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct ProviderScheme {
    /// The URL scheme that the provider handles, without the trailing colon.
    pub scheme: &'static str,
    /// Returns the provider for `address`, which is the URL without its scheme.
    ///
    /// Its query has only the options that are named after the scheme, such as `kafka.linger.ms`.
    pub open: fn(address: &str) -> Result<Arc<dyn Provider>, ProviderError>,
}

inventory::collect!(ProviderScheme);

/// Looks up `scheme` in the registry and returns a provider for the broker at `address`.
///
/// # Errors
/// Returns [`ProviderError::Unreachable`] if the scheme is not registered. Errors from the
/// provider, such as [`ProviderError::Address`], are passed through.
pub fn provider_for(scheme: &str, address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let mut known: Vec<String> = Vec::new();
    for candidate in inventory::iter::<ProviderScheme> {
        if candidate.scheme == scheme {
            return (candidate.open)(address);
        }
        known.push(format!("`{}:`", candidate.scheme));
    }
    known.sort_unstable();

    // The options may contain secrets.
    let address = address.split('?').next().unwrap_or_default();
    Err(ProviderError::Unreachable {
        url: format!("{scheme}:{address}"),
        reason: match missing_feature(scheme) {
            Some(reason) => reason,
            None if known.is_empty() => "no provider is linked into this program".to_owned(),
            None => format!(
                "no provider for scheme `{scheme}:`; available: {}",
                known.join(", ")
            ),
        },
    })
}

/// Returns advice on which Cargo feature to enable for `scheme`.
///
/// Returns `None` unless the scheme belongs to one of Corriere's providers, and the program was
/// built without that provider.
#[must_use]
pub fn missing_feature(scheme: &str) -> Option<String> {
    let feature = cargo_feature::of_scheme(scheme)?;
    if inventory::iter::<ProviderScheme>().any(|provider| provider.scheme == scheme) {
        return None;
    }
    Some(format!(
        "a `{scheme}:` URL {}",
        cargo_feature::required(feature)
    ))
}
