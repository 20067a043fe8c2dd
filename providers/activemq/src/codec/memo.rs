//! Memoizes the conversion of values that tend to repeat in consecutive messages, such as ids and
//! destination names.

use std::cell::RefCell;

/// Maximum size of a cache key in bytes. Larger inputs are not cached, so that memory use stays
/// bounded.
const MAX_KEY_BYTES: usize = 256;
const CAPACITY: usize = 4;
const SHARDS: usize = 64;

/// A small cache of the most recent results of a pure conversion function. Caches are thread-local,
/// so lookups need no lock.
pub(super) struct Memo<K, V>(RefCell<Vec<(K, V)>>);

impl<K, V: Clone> Memo<K, V> {
    pub(super) const fn new() -> Self {
        Self(RefCell::new(Vec::new()))
    }

    /// Returns the cached result for `key`, or calls `convert` on a cache miss. The new result is
    /// cached only if the key's size, `key_bytes`, is at most `MAX_KEY_BYTES`.
    #[inline]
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
        self.on_miss(key, key_bytes, convert)
    }

    // Kept out of line, so that `get` is small enough to inline.
    #[inline(never)]
    fn on_miss<Q, E>(
        &self,
        key: &Q,
        key_bytes: usize,
        convert: impl FnOnce() -> Result<V, E>,
    ) -> Result<V, E>
    where
        Q: ToOwned<Owned = K> + ?Sized,
        K: std::borrow::Borrow<Q>,
    {
        let value = convert()?;
        if key_bytes <= MAX_KEY_BYTES {
            let mut entries = self.0.borrow_mut();
            entries.truncate(CAPACITY - 1);
            entries.insert(0, (key.to_owned(), value.clone()));
        }
        Ok(value)
    }
}

/// A larger cache, for keys of which many are in use at a time.
pub(super) struct ShardedMemo<K, V>([Memo<K, V>; SHARDS]);

impl<K, V: Clone> ShardedMemo<K, V> {
    pub(super) const fn new() -> Self {
        Self([const { Memo::new() }; SHARDS])
    }

    /// Returns the cache for a key. `digest` is any number that tends to differ between keys.
    pub(super) fn shard(&self, digest: u64) -> &Memo<K, V> {
        // Fibonacci hashing. A collision only costs a cache miss.
        let index = digest.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - SHARDS.ilog2());
        &self.0[index as usize]
    }
}

/// Returns a digest of a name for [`ShardedMemo::shard`]. Ids and destination names tend to differ
/// at the end.
#[inline]
pub(super) fn digest(name: &[u8]) -> u64 {
    name.last_chunk::<8>()
        .map_or(name.len() as u64, |end| u64::from_be_bytes(*end))
}
