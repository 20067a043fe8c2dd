//! Tracks which connection owns each temporary destination, and sends notifications when a
//! temporary destination is created or deleted.

use std::collections::VecDeque;

use corriere_core::Destination;
use corriere_core::collections::{LookupMap, LookupSet};
use corriere_core::provider::{Event, ProviderError};

use crate::machine::errors::missing_temporary;
use crate::machine::ids::{ConnectionKey, Target};

#[derive(Debug, Default)]
pub(crate) struct Temporaries {
    by_name: LookupMap<Destination, (ConnectionKey, Target)>,
    by_owner: LookupMap<ConnectionKey, LookupSet<Destination>>,
    watchers: LookupSet<ConnectionKey>,
    /// The deleted destinations that the watchers have not been told about.
    unannounced: VecDeque<Destination>,
}

impl Temporaries {
    /// Returns the connection that owns a temporary destination, and the key of its queue or topic.
    pub(crate) fn get(&self, destination: &Destination) -> Option<(ConnectionKey, Target)> {
        self.by_name.get(destination).copied()
    }

    /// Returns an error if `destination` is temporary and does not exist. Non-temporary
    /// destinations always pass, because they are created on first use.
    pub(crate) fn check_exists(
        &self,
        destination: Option<&Destination>,
    ) -> Result<(), ProviderError> {
        let missing = destination.filter(|it| it.is_temporary() && !self.by_name.contains_key(*it));
        missing.map_or(Ok(()), |destination| Err(missing_temporary(destination)))
    }

    pub(super) fn insert(
        &mut self,
        destination: &Destination,
        owner: ConnectionKey,
        target: Target,
    ) {
        self.by_name.insert(destination.clone(), (owner, target));
        self.by_owner
            .entry(owner)
            .or_default()
            .insert(destination.clone());
    }

    pub(super) fn remove(&mut self, destination: &Destination) -> Option<Target> {
        let (owner, target) = self.by_name.remove(destination)?;
        if let Some(owned) = self.by_owner.get_mut(&owner) {
            owned.remove(destination);
        }
        self.unannounced.push_back(destination.clone());
        Some(target)
    }

    /// Takes the next deleted destination for [`Self::notify`].
    pub(crate) fn pop_unannounced(&mut self) -> Option<Destination> {
        self.unannounced.pop_front()
    }

    /// Subscribes the connection `watcher` to notifications about temporary destinations. Returns
    /// an initial notification for each temporary destination that already exists.
    pub(crate) fn watch(
        &mut self,
        watcher: ConnectionKey,
    ) -> impl Iterator<Item = (ConnectionKey, Event)> {
        self.watchers.insert(watcher);
        let existing = self.by_name.keys().cloned();
        existing.map(move |destination| {
            (
                watcher,
                Event::DestinationChanged {
                    destination,
                    exists: true,
                },
            )
        })
    }

    /// Builds the events that tell each watching connection that `destination` was created or
    /// deleted.
    pub(crate) fn notify(
        &self,
        destination: &Destination,
    ) -> impl Iterator<Item = (ConnectionKey, Event)> {
        let exists = self.by_name.contains_key(destination);
        let event = move || Event::DestinationChanged {
            destination: destination.clone(),
            exists,
        };
        self.watchers.iter().map(move |watcher| (*watcher, event()))
    }

    /// Unregisters a closed connection. Returns the temporary destinations that the connection
    /// owned, which the caller must delete.
    pub(crate) fn disconnect(&mut self, connection: ConnectionKey) -> LookupSet<Destination> {
        self.watchers.remove(&connection);
        self.by_owner.remove(&connection).unwrap_or_default()
    }
}
