//! Memoizes the conversion of values that tend to repeat in consecutive messages, such as ids and destination
//! names.

use std::cell::RefCell;

/// Maximum size of a cache key in bytes. Larger inputs are not cached, so that memory use stays bounded.
const MAX_KEY_BYTES: usize = 256;
const CAPACITY: usize = 4;

/// A small cache of the most recent results of a pure conversion function. Caches are thread-local, so
/// lookups need no lock.
pub(super) struct Memo<K, V>(RefCell<Vec<(K, V)>>);

impl<K, V: Clone> Memo<K, V> {
    pub(super) const fn new() -> Self {
        Self(RefCell::new(Vec::new()))
    }

    /// Returns the cached result for `key`, or calls `convert` on a cache miss. The new result is cached only
    /// if the key's size, `key_bytes`, is at most `MAX_KEY_BYTES`.
    pub(super) fn get<Q, E>(
        &self,
        key: &Q,
        key_bytes: usize,
        convert: impl FnOnce() -> Result<V, E>,
    ) -> Result<V, E>
    where
        Q: ToOwned<Owned = K> + ?Sized,
        K: PartialEq<Q> + std::borrow::Borrow<Q>,
    {
        if let Some((_, value)) = self.0.borrow().iter().find(|(other, _)| *other == *key) {
            return Ok(value.clone());
        }
        let value = convert()?;
        if key_bytes <= MAX_KEY_BYTES {
            let mut entries = self.0.borrow_mut();
            entries.truncate(CAPACITY - 1);
            entries.insert(0, (key.to_owned(), value.clone()));
        }
        Ok(value)
    }
}
