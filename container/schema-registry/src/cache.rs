//! The schemas of received messages, by id and destination.

use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_core::{Destination, Message};
use hashlink::LruCache;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use crate::client::{Client, Failure, Format};

/// The maximum number of cached schemas. Senders choose the schema ids, so the cache needs a limit.
/// The Java client has the same limit.
const MAX_ENTRIES: usize = 1000;
/// How long a failed lookup is cached. A successful lookup does not expire, because a schema never
/// changes.
const FAILURE_LIFETIME: Duration = Duration::from_millis(500);
/// How long the health check reports a failed lookup. A waiting message repeats the lookup within
/// this time, unless another process takes the message.
const OUTAGE_LIFETIME: Duration = Duration::from_secs(30);

/// What identifies a schema. An id alone does not, because each context of a registry has its own
/// ids.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    id: i32,
    /// The destination to which the message was first sent, which gives the schema's subject.
    destination: Option<Destination>,
}

impl Key {
    pub(crate) fn new(id: i32, message: &Message) -> Self {
        let destination = message
            .original_destination()
            .or_else(|| message.headers().destination.clone())
            .filter(|destination| !destination.is_temporary());
        Self { id, destination }
    }
}

/// One lookup, which is shared by all messages with the same key.
type Entry = Arc<OnceCell<Lookup>>;

struct Lookup {
    result: Result<Format, Failure>,
    ended_at: Instant,
}

struct Outage {
    key: Key,
    reason: String,
    seen_at: Instant,
}

pub(crate) struct Cache {
    client: Arc<Client>,
    entries: Mutex<LruCache<Key, Entry>>,
    outage: Mutex<Option<Outage>>,
}

impl Cache {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            entries: Mutex::new(LruCache::new(MAX_ENTRIES)),
            outage: Mutex::default(),
        }
    }

    /// Returns a schema, and asks the registry if necessary. Cancel safe.
    pub(crate) async fn fetch(&self, key: &Key) -> Result<Format, Failure> {
        let entry = self.entry(key);
        entry.get_or_init(|| self.look_up(key)).await.result.clone()
    }

    /// Returns the result of the last lookup, without waiting.
    ///
    /// If the registry has not answered, this method starts another lookup in the background. That
    /// helps a caller that never calls `fetch`, such as a user's converter that wraps the
    /// registry's converter.
    pub(crate) fn get(self: &Arc<Self>, key: Key) -> Result<Format, Failure> {
        let known = self
            .entries
            .lock()
            .get(&key)
            .and_then(|entry| Some(entry.get()?.result.clone()));
        let result = known.unwrap_or_else(|| {
            Err(Failure::Unreachable(format!(
                "schema {} is being looked up",
                key.id
            )))
        });
        if matches!(result, Err(Failure::Unreachable(_) | Failure::Denied(_)))
            && let Ok(runtime) = Handle::try_current()
        {
            let cache = Arc::clone(self);
            runtime.spawn(async move { drop(cache.fetch(&key).await) });
        }
        result
    }

    /// Returns why a message is waiting for its schema, if one is.
    pub(crate) fn outage(&self) -> Option<String> {
        let outage = self.outage.lock();
        let recent = outage
            .as_ref()
            .filter(|outage| outage.seen_at.elapsed() < OUTAGE_LIFETIME)?;
        Some(format!(
            "messages with schema {} are waiting: {}",
            recent.key.id, recent.reason
        ))
    }

    fn entry(&self, key: &Key) -> Entry {
        let is_outdated = |lookup: &Lookup| {
            lookup.result.is_err() && lookup.ended_at.elapsed() >= FAILURE_LIFETIME
        };
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get(key)
            && !entry.get().is_some_and(is_outdated)
        {
            return Arc::clone(entry);
        }

        let entry = Entry::default();
        entries.insert(key.clone(), Arc::clone(&entry));
        entry
    }

    async fn look_up(&self, key: &Key) -> Lookup {
        let id = key.id;
        let subject = key
            .destination
            .as_ref()
            .map(|it| format!("{}-value", it.name()));
        let request = move |client: &Client| client.schema(id, subject.as_deref());
        let result = self.client.run(request).await;
        let mut outage = self.outage.lock();
        let ended_at = Instant::now();
        if let Err(Failure::Unreachable(reason) | Failure::Denied(reason)) = &result {
            *outage = Some(Outage {
                key: key.clone(),
                reason: reason.clone(),
                seen_at: ended_at,
            });
        } else {
            outage.take_if(|outage| outage.key == *key);
        }
        Lookup { result, ended_at }
    }
}
