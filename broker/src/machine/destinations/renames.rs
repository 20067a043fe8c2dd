//! The names of the durable subscriptions that an operator has renamed.
//!
//! A store files every message under the name of its subscription, so a subscription keeps its *stored name* for
//! life. Clients and operators use its *public name*. A rename swaps two public names, which leaves the old name free
//! for a new subscription. The store records each swap as a placeholder subscription. One small write therefore
//! renames a subscription atomically in every kind of store.

use std::collections::BTreeMap;
use std::sync::Arc;

use corriere_core::Destination;
use corriere_store::{RecoveredSubscription, StoreOperation, SubscriptionName};

/// The topic of the placeholder subscriptions, which receive no messages.
const TOPIC: &str = "$corriere.renames";

/// An exchange of two public names.
#[derive(Debug)]
pub(crate) struct Swap {
    /// The position in the sequence of all swaps.
    pub(super) number: u64,
    pub(super) names: [SubscriptionName; 2],
}

impl Swap {
    /// Returns the public name that the renamed subscription gets.
    pub(crate) fn new_name(&self) -> &SubscriptionName {
        &self.names[1]
    }

    /// Returns the operation that stores the swap. The selector holds the four parts of the names, each as
    /// `LENGTH:TEXT`.
    pub(crate) fn store_operation(&self) -> Option<StoreOperation> {
        let parts = self.names.iter().flat_map(|it| [&it.client_id, &it.name]);
        let parts: Vec<_> = parts.map(|part| format!("{}:{part}", part.len())).collect();
        Some(StoreOperation::CreateSubscription {
            subscription: SubscriptionName::for_rename_record(self.number),
            topic: Destination::topic(TOPIC).ok()?,
            no_local: false,
            selector: Some(parts.concat().into()),
            shared: true,
        })
    }

    /// The inverse of [`Swap::store_operation`].
    pub(super) fn recovered(record: &RecoveredSubscription) -> Option<Self> {
        let mut rest = record.selector.as_deref()?;
        let mut part = || -> Option<Arc<str>> {
            let (length, text) = rest.split_once(':')?;
            let (part, after) = text.split_at_checked(length.parse().ok()?)?;
            rest = after;
            Some(part.into())
        };
        let mut name = || Some(SubscriptionName { client_id: part()?, name: part()? });
        Some(Self { number: record.subscription.name.parse().ok()?, names: [name()?, name()?] })
    }
}

/// A one-to-one mapping between public and stored names. A name that is not listed maps to itself.
#[derive(Debug, Default)]
pub(super) struct Renames {
    stored: BTreeMap<SubscriptionName, SubscriptionName>,
    public: BTreeMap<SubscriptionName, SubscriptionName>,
    next_number: u64,
    /// The public names of the swap that is waiting for the store.
    pending: Option<[SubscriptionName; 2]>,
}

impl Renames {
    pub(super) fn stored<'a>(&'a self, public: &'a SubscriptionName) -> &'a SubscriptionName {
        self.stored.get(public).unwrap_or(public)
    }

    pub(super) fn public<'a>(&'a self, stored: &'a SubscriptionName) -> &'a SubscriptionName {
        self.public.get(stored).unwrap_or(stored)
    }

    pub(super) fn public_names_from(
        &self,
        first: SubscriptionName,
    ) -> impl Iterator<Item = &SubscriptionName> {
        self.stored.range(first..).map(|(public, _)| public)
    }

    /// Returns the next swap, or `None` while another is being stored. A repeated request would undo the first.
    pub(super) fn begin(&mut self, names: [SubscriptionName; 2]) -> Option<Swap> {
        if self.pending.is_some() {
            return None;
        }
        self.pending = Some(names.clone());
        Some(Swap { number: self.next_number, names })
    }

    pub(super) fn is_pending(&self, public: &SubscriptionName) -> bool {
        self.pending.as_ref().is_some_and(|names| names.contains(public))
    }

    pub(super) fn end(&mut self) {
        self.pending = None;
    }

    pub(super) fn apply(&mut self, Swap { number, names: [first, second] }: &Swap) {
        for (public, stored) in [(first, self.stored(second).clone()), (second, self.stored(first).clone())] {
            self.stored.insert(public.clone(), stored.clone());
            self.public.insert(stored, public.clone());
        }
        self.next_number = number + 1;
    }
}
