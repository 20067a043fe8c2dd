//! The name-value map that stores message properties and `MapMessage` bodies.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::Value;

/// The maximum number of entries that are stored in a vector and searched linearly.
const MAX_FEW: usize = 16;

/// A copy-on-write map sorted by name. It does not allocate until the first insertion.
#[derive(Clone, Default)]
pub(super) struct Entries(Option<Arc<Inner>>);

#[derive(Clone, Default)]
struct Inner {
    /// The entries of a small map, sorted by name.
    ///
    /// Most messages have few properties, and a vector needs a fraction of the memory of a B-tree
    /// node.
    few: Vec<(Arc<str>, Value)>,
    /// The entries of a map that has outgrown `few`. At least one of `few` and `many` is empty.
    many: BTreeMap<Arc<str>, Value>,
    /// Estimated memory usage in bytes, cached because every send reads it.
    size: usize,
}

impl Inner {
    fn get(&self, name: &str) -> Option<&Value> {
        self.few
            .iter()
            .find(|(key, _)| **key == *name)
            .map(|(_, value)| value)
            .or_else(|| self.many.get(name))
    }
}

impl Entries {
    #[inline]
    pub(super) fn get(&self, name: &str) -> Option<&Value> {
        self.0.as_deref()?.get(name)
    }

    pub(super) fn insert(&mut self, name: impl AsRef<str> + Into<Arc<str>>, value: Value) {
        let Inner { few, many, size } = Arc::make_mut(self.0.get_or_insert_default());
        *size += entry_size(name.as_ref(), &value);

        let in_few = few
            .iter_mut()
            .find(|(key, _)| **key == *name.as_ref())
            .map(|(_, old)| old);
        if let Some(old) = in_few.or_else(|| many.get_mut(name.as_ref())) {
            *size -= entry_size(name.as_ref(), old);
            *old = value;
        } else if many.is_empty() && few.len() < MAX_FEW {
            let index = few.partition_point(|(key, _)| **key < *name.as_ref());
            few.insert(index, (name.into(), value));
        } else {
            many.extend(std::mem::take(few));
            many.insert(name.into(), value);
        }
    }

    pub(super) fn remove(&mut self, name: &str) -> Option<Value> {
        self.get(name)?;
        let Inner { few, many, size } = Arc::make_mut(self.0.as_mut()?);
        let value = match few.iter().position(|(key, _)| **key == *name) {
            Some(index) => few.remove(index).1,
            None => many.remove(name)?,
        };
        *size -= entry_size(name, &value);
        Some(value)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &Value)> {
        static EMPTY: Inner = Inner {
            few: Vec::new(),
            many: BTreeMap::new(),
            size: 0,
        };
        let Inner { few, many, .. } = self.0.as_deref().unwrap_or(&EMPTY);
        few.iter()
            .map(|(name, value)| (name, value))
            .chain(many)
            .map(|(name, value)| (&**name, value))
    }

    pub(super) fn len(&self) -> usize {
        self.0
            .as_ref()
            .map_or(0, |inner| inner.few.len() + inner.many.len())
    }

    pub(super) fn size(&self) -> usize {
        self.0.as_ref().map_or(0, |inner| inner.size)
    }
}

impl From<Vec<(Arc<str>, Value)>> for Entries {
    /// Of several entries with one name, the last one stays.
    fn from(list: Vec<(Arc<str>, Value)>) -> Self {
        if list.len() <= MAX_FEW {
            let mut entries = Self::default();
            for (name, value) in list {
                entries.insert(name, value);
            }
            return entries;
        }

        // A tree that is built at once needs no search for each name.
        let many = BTreeMap::from_iter(list);
        let sizes = many.iter().map(|(name, value)| entry_size(name, value));
        Self(Some(Arc::new(Inner {
            few: Vec::new(),
            size: sizes.sum(),
            many,
        })))
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl Eq for Entries {}

impl fmt::Debug for Entries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

fn entry_size(name: &str, value: &Value) -> usize {
    /// Memory overhead per entry name: the `Arc` pointer and its reference counts. B-tree overhead
    /// is ignored.
    const NAME_OVERHEAD_BYTES: usize = 32;
    NAME_OVERHEAD_BYTES + name.len() + value.size()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_size_is_updated_on_insert_and_remove() {
        let mut entries = Entries::default();
        entries.insert("a", Value::from("text"));
        let one_entry_size = entries.size();
        assert!(one_entry_size > "a".len() + "text".len());
        entries.insert("b", Value::from(vec![0; 1_000]));
        assert!(entries.size() > one_entry_size + 1_000);
        entries.insert("b", Value::Null);
        entries.remove("b");
        assert_eq!(
            entries.size(),
            one_entry_size,
            "replaced and removed values must not count"
        );
        entries.remove("a");
        assert_eq!((entries.size(), entries.len()), (0, 0));
        assert_eq!(entries, Entries::default());
    }

    #[test]
    fn list_gives_the_same_map_as_single_insertions() {
        for length in [0, MAX_FEW, MAX_FEW + 1, MAX_FEW * 8] {
            let mut inserted = Entries::default();
            let mut list = Vec::new();
            for step in 0..length {
                let name: Arc<str> = (step * 7 % (MAX_FEW - 1)).to_string().into();
                let value = Value::from("x".repeat(step));
                inserted.insert(Arc::clone(&name), value.clone());
                list.push((name, value));
            }
            let listed = Entries::from(list);
            assert_eq!(listed, inserted);
            assert_eq!(listed.size(), inserted.size());
        }
    }

    #[test]
    fn entries_stay_sorted_and_unique_when_the_map_grows_and_shrinks() {
        let mut entries = Entries::default();
        let mut expected = BTreeMap::new();
        for step in 0..MAX_FEW * 8 {
            let name = (step * 7 % (MAX_FEW * 2)).to_string();
            if (MAX_FEW * 3..MAX_FEW * 6).contains(&step) {
                assert_eq!(entries.remove(&name), expected.remove(&name));
            } else {
                entries.insert(name.as_str(), Value::Long(step as i64));
                expected.insert(name.clone(), Value::Long(step as i64));
            }
            assert_eq!(
                (entries.get(&name), entries.len()),
                (expected.get(&name), expected.len())
            );
            assert!(
                entries
                    .iter()
                    .eq(expected.iter().map(|(name, value)| (name.as_str(), value)))
            );
        }
    }

    #[test]
    fn clones_are_independent() {
        let mut entries = Entries::default();
        entries.insert("a", Value::Int(1));
        let before = entries.clone();
        entries.insert("a", Value::Int(2));
        assert_eq!(before.get("a"), Some(&Value::Int(1)));
        assert_eq!(entries.remove("b"), None);
    }
}
