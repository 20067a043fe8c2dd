//! Chooses the name under which a listener stores its inbox keys.
//!
//! The name is normally the listener's id. However, two services can share a schema, and each can
//! get its own copy of a message in a listener with the same id. With one set of keys, they would
//! skip each other's copies as duplicates.
//!
//! Earlier releases use the bare id, and must find the same keys as this release. The first
//! subscriber therefore claims the bare id for its destination, and the claim is stored for ever. A
//! later subscriber with the same id and an overlapping destination appends its own name to the id.

use anyhow::Result;
use corriere_container::controls::{EntryKind, ServiceStore};
use corriere_container::internal::InvocationParticipantInternals;
use corriere_container::listener::{Invocation, ListenerDef, Participant};
use corriere_container::listener_container::ContainerSettings;
use corriere_core::Destination;
use corriere_core::internal::DestinationRoutingInternals;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use crate::database::columns::bounded;

/// A listener whose messages can also reach the listeners of other services.
#[derive(Debug)]
pub(crate) struct KeyOwner {
    id: &'static str,
    /// The listener's subscription, consumer group or service. The text is stored, so every release
    /// must compute the same text.
    subscriber: String,
    destination: Destination,
    has_bare_id: OnceCell<bool>,
}

/// An element of the JSON array in an [`EntryKind::InboxOwners`].
#[derive(Serialize, Deserialize)]
struct Claim {
    subscriber: String,
    destination: String,
}

/// The name of a call's keys, if the name is not the listener's id.
#[derive(Debug)]
struct QualifiedName(String);

impl Participant for QualifiedName {}

impl KeyOwner {
    /// Returns `None` for a listener of a plain queue, whose consumers must share their keys. Also
    /// returns `None` for a saga, whose keys belong to its stored instances.
    pub(crate) fn of(listener: &ListenerDef, settings: &ContainerSettings) -> Option<Self> {
        let subscriber = settings.subscriber();
        let service = settings.subscribing_service(listener);
        let parts = subscriber
            .properties()
            .chain(service.map(|service| ("service", service)));
        let parts = Vec::from_iter(parts.map(|(name, value)| format!("{name}={value}")));
        if parts.is_empty() || listener.saga.is_some() {
            return None;
        }

        Some(Self {
            id: listener.id,
            subscriber: parts.join(" "),
            destination: settings.destination.clone(),
            has_bare_id: OnceCell::new(),
        })
    }

    /// Claims the bare id unless another subscriber has claimed it. Returns whether this subscriber
    /// has the bare id.
    pub(crate) async fn claim(&self, store: &dyn ServiceStore) -> Result<bool> {
        // A swap fails only if another process has added a claim, so the loop ends.
        loop {
            let entry = store.read(EntryKind::InboxOwners, self.id).await?;
            let mut claims: Vec<Claim> =
                serde_json::from_str(entry.content.as_deref().unwrap_or("[]"))?;

            let destination = self.destination.to_string();
            for claim in &claims {
                let is_own = claim.subscriber == self.subscriber;
                if is_own && claim.destination == destination {
                    return Ok(true);
                }
                if !is_own && self.destination.overlaps(&claim.destination.parse()?) {
                    return Ok(false);
                }
            }

            claims.push(Claim {
                subscriber: self.subscriber.clone(),
                destination,
            });
            let content = serde_json::to_string(&claims)?;
            if store
                .swap(EntryKind::InboxOwners, self.id, entry.version, &content)
                .await?
            {
                return Ok(true);
            }
        }
    }

    /// Prepares `invocation` for [`name_of_keys`]. Only the first call reads the database.
    pub(super) async fn prepare(
        &self,
        store: &dyn ServiceStore,
        invocation: &mut Invocation,
    ) -> Result<()> {
        let claim = || Box::pin(self.claim(store));
        if !*self.has_bare_id.get_or_try_init(claim).await? {
            invocation.join(QualifiedName(format!("{} {}", self.id, self.subscriber)));
        }
        Ok(())
    }
}

/// Returns the value of the column `listener` for the keys of `invocation`.
pub(super) fn name_of_keys(invocation: &mut Invocation) -> String {
    let id = invocation.listener();
    let qualified = invocation.participant::<QualifiedName>();
    bounded(qualified.map_or_else(|| id.to_owned(), |name| name.0.clone()))
}
