//! Gives each static member of this process an id of its own. Two members of a group with one id
//! would fence each other.

use std::collections::BTreeSet;

use corriere_provider_kit::Subscription;
use parking_lot::Mutex;
use rdkafka::ClientConfig;

const PROPERTY: &str = "group.instance.id";

/// The group and the id of each static member.
static IN_USE: Mutex<BTreeSet<(String, String)>> = Mutex::new(BTreeSet::new());

/// A static member's group and id, which no other member of this process gets until this value is
/// dropped.
pub(super) struct InstanceId((String, String));

impl InstanceId {
    /// Replaces the configured id, if there is one, with `ID.TOPIC.NUMBER`. A restarted process
    /// arrives at the same ids.
    pub(super) fn assign(
        properties: &mut ClientConfig,
        subscription: &Subscription,
        topic: &str,
    ) -> Option<Self> {
        if subscription.cursor.is_permanent {
            // A static member keeps its partitions after it has closed, but any process may read
            // the dead letters next.
            properties.remove(PROPERTY);
        }
        let group = properties.get("group.id")?;
        let configured = properties.get(PROPERTY)?;
        let mut in_use = IN_USE.lock();
        let mut keys = (0..=in_use.len())
            .map(|number| (group.to_owned(), format!("{configured}.{topic}.{number}")));
        let key = keys.find(|key| !in_use.contains(key))?;
        in_use.insert(key.clone());
        properties.set(PROPERTY, &key.1);
        Some(Self(key))
    }
}

impl Drop for InstanceId {
    fn drop(&mut self) {
        IN_USE.lock().remove(&self.0);
    }
}
