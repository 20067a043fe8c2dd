//! Resolves the `test:` URLs of the running test applications.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use corriere_container::harness::TEST_SCHEME;
use corriere_core::provider::{Provider, ProviderError, ProviderScheme, provider_for};
use parking_lot::Mutex;

/// The registered providers, by address. An address is the name of a test broker, optionally
/// followed by a slash and a number.
static PROVIDERS: Mutex<BTreeMap<String, Weak<dyn Provider>>> = Mutex::new(BTreeMap::new());

inventory::submit! {
    ProviderScheme { scheme: TEST_SCHEME, open }
}

fn open(address: &str) -> Result<Arc<dyn Provider>, ProviderError> {
    let address = address.trim_start_matches('/');
    let provider = PROVIDERS.lock().get(address).and_then(Weak::upgrade);
    match provider {
        Some(provider) => Ok(provider),
        // The application has outlived its test harness, so no more faults can be injected.
        None => provider_for("vm", address.split('/').next().unwrap_or_default()),
    }
}

/// Registers `provider`, and returns its URL. The URL leads to the provider for as long as the
/// caller keeps the provider alive.
pub(super) fn register(address: &str, provider: &Arc<dyn Provider>) -> String {
    let mut providers = PROVIDERS.lock();
    providers.retain(|_, provider| provider.strong_count() > 0);
    providers.insert(address.to_owned(), Arc::downgrade(provider));
    format!("{TEST_SCHEME}://{address}")
}
