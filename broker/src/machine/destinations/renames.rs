//! The names of the durable subscriptions that an operator has renamed.
//!
//! A store files every message under the name of its subscription, so a subscription keeps its
//! *stored name* for life. Clients and operators use its *public name*. A rename swaps two public
//! names, which leaves the old name free for a new subscription. Each swap is a fact. One small
//! write therefore renames a subscription atomically in every kind of store.

use std::collections::BTreeMap;

use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_broker_store::{StoreOperation, SubscriptionName};
use corriere_core::collections::LookupMap;

use crate::machine::facts::{FactKey, Fields};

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

    pub(crate) fn to_fact(&self) -> StoreOperation {
        let [from, to] = &self.names;
        FactKey::Rename(self.number).put(
            Fields::default()
                .text(&from.client_id)
                .text(&from.name)
                .text(&to.client_id)
                .text(&to.name),
        )
    }

    pub(crate) fn recovered(number: u64, value: &[u8]) -> Result<Self, DecodeError> {
        let mut fields = FieldReader::new(value);
        let from = SubscriptionName {
            client_id: fields.shared_text()?,
            name: fields.shared_text()?,
        };
        let to = SubscriptionName {
            client_id: fields.shared_text()?,
            name: fields.shared_text()?,
        };
        Ok(Self {
            number,
            names: [from, to],
        })
    }
}

/// A one-to-one mapping between public and stored names. A name that is not listed maps to itself.
#[derive(Debug, Default)]
pub(super) struct Renames {
    stored: BTreeMap<SubscriptionName, SubscriptionName>,
    public: LookupMap<SubscriptionName, SubscriptionName>,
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

    /// Returns the next swap, or `None` while another is being stored. A repeated request would
    /// undo the first.
    pub(super) fn begin(&mut self, names: [SubscriptionName; 2]) -> Option<Swap> {
        if self.pending.is_some() {
            return None;
        }
        self.pending = Some(names.clone());
        Some(Swap {
            number: self.next_number,
            names,
        })
    }

    pub(super) fn is_pending(&self, public: &SubscriptionName) -> bool {
        self.pending
            .as_ref()
            .is_some_and(|names| names.contains(public))
    }

    pub(super) fn end(&mut self) {
        self.pending = None;
    }

    pub(super) fn apply(
        &mut self,
        Swap {
            number,
            names: [first, second],
        }: &Swap,
    ) {
        for (public, stored) in [
            (first, self.stored(second).clone()),
            (second, self.stored(first).clone()),
        ] {
            self.stored.insert(public.clone(), stored.clone());
            self.public.insert(stored, public.clone());
        }
        self.next_number = number + 1;
    }
}
