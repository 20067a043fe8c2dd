//! The process-wide registry of brokers, which resolves `vm:` URLs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use corriere_core::provider::ProviderError;
use parking_lot::Mutex;

use super::BrokerRuntime;

/// The running brokers, keyed by name. The references are weak so that the registry does not keep a
/// broker alive.
///
/// Never drop an `Arc<BrokerRuntime>` while holding this lock. Dropping the last `Arc` calls
/// [`unregister`], which takes the lock again and would deadlock.
static BROKERS: Mutex<BTreeMap<String, Weak<BrokerRuntime>>> = Mutex::new(BTreeMap::new());

/// Registers a broker. Returns `false` if its name is in use.
pub(crate) fn register(runtime: &Arc<BrokerRuntime>) -> bool {
    let mut brokers = BROKERS.lock();
    let entry = brokers.entry(runtime.name().to_owned()).or_default();
    let is_free = entry.strong_count() == 0;
    if is_free {
        *entry = Arc::downgrade(runtime);
    }
    is_free
}

/// Removes a broker from the registry. Does nothing if another broker has since registered under
/// the same name.
pub(crate) fn unregister(runtime: &BrokerRuntime) {
    let mut brokers = BROKERS.lock();
    if brokers
        .get(runtime.name())
        .is_some_and(|registered| std::ptr::eq(registered.as_ptr(), runtime))
    {
        brokers.remove(runtime.name());
    }
}

pub(crate) fn find(name: &str) -> Result<Arc<BrokerRuntime>, ProviderError> {
    let found = BROKERS.lock().get(name).and_then(Weak::upgrade);
    found.ok_or_else(|| ProviderError::Unreachable {
        url: format!("vm://{name}"),
        reason: unknown_broker_reason(),
    })
}

/// Returns the sorted names of the running brokers.
pub(crate) fn names() -> Vec<String> {
    let brokers = BROKERS.lock();
    brokers
        .iter()
        .filter(|(_, runtime)| runtime.strong_count() > 0)
        .map(|(name, _)| name.clone())
        .collect()
}

/// Builds the error text for a failed lookup, listing the running brokers.
fn unknown_broker_reason() -> String {
    let names: Vec<_> = names()
        .into_iter()
        .map(|name| format!("`{name}`"))
        .collect();
    if names.is_empty() {
        "no broker is running in this process; call `Broker::start` or add a `[broker]` table"
            .to_owned()
    } else {
        format!(
            "no broker with that name is running in this process (running: {})",
            names.join(", ")
        )
    }
}
