//! Limits the number of large requests that are in memory at once.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of large requests in progress. Each user can have one.
const MAX_LARGE_REQUESTS: usize = 4;

/// The right to hold a large request in memory.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

#[derive(Debug)]
pub(crate) struct Turns {
    all: Arc<Semaphore>,
    users: Mutex<HashMap<Option<Arc<str>>, Weak<Semaphore>>>,
}

impl Turns {
    pub(crate) fn new() -> Self {
        Self {
            all: Arc::new(Semaphore::new(MAX_LARGE_REQUESTS)),
            users: Mutex::default(),
        }
    }

    pub(crate) async fn wait(&self, user: Option<&Arc<str>>) -> Turn {
        let own = self.semaphore_of(user).acquire_owned().await;
        Turn {
            _permits: [own.ok(), Arc::clone(&self.all).acquire_owned().await.ok()],
        }
    }

    fn semaphore_of(&self, user: Option<&Arc<str>>) -> Arc<Semaphore> {
        let mut users = self.users.lock();
        users.retain(|_, semaphore| semaphore.strong_count() > 0);
        let entry = users.entry(user.cloned()).or_default();
        let semaphore = entry
            .upgrade()
            .unwrap_or_else(|| Arc::new(Semaphore::new(1)));
        *entry = Arc::downgrade(&semaphore);
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn large_requests_wait_for_the_same_user_and_for_a_full_server() {
        let turns = Turns::new();
        let take = |user: usize| turns.wait(Some(&user.to_string().into())).now_or_never();
        let first = take(0);
        assert!(first.is_some() && take(0).is_none());
        let others: Vec<_> = (1..MAX_LARGE_REQUESTS).map(take).collect();
        assert!(others.iter().all(Option::is_some) && take(MAX_LARGE_REQUESTS).is_none());
        drop(first);
        assert!(take(0).is_some());
    }
}
