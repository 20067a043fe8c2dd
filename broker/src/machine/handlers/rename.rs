//! Renames durable subscriptions. See `destinations/renames.rs` for how a new name is stored.

use corriere_broker_store::SubscriptionName;
use corriere_core::provider::ProviderError;

use super::subscribe::in_use;
use crate::machine::continuation::OnStored;
use crate::machine::state::Machine;

impl Machine {
    /// Starts renaming a subscription. The new name takes effect when it is stored.
    pub(super) fn rename_subscription(
        &mut self,
        from: SubscriptionName,
        to: SubscriptionName,
    ) -> Result<(), ProviderError> {
        let stored = self.durables.stored_name(&from);
        self.durables
            .get(stored)
            .ok_or_else(|| self.durables.not_found(stored))?;
        self.check_inactive(stored)?;
        if from.is_shared() != to.is_shared() {
            return Err(ProviderError::Security {
                reason: format!("{from} cannot become {to}"),
            });
        }

        if self.durables.get(self.durables.stored_name(&to)).is_some() {
            return Err(in_use(
                &to,
                "another subscription; drain and delete that one first".to_owned(),
            ));
        }

        let is_busy = in_use(&from, "another rename; try again".to_owned());
        let swap = self.durables.begin_rename([from, to]).ok_or(is_busy)?;
        self.writes.push(swap.to_fact());
        self.writes.on_complete(OnStored::Rename(Box::new(swap)));
        Ok(())
    }

    /// Fails while a rename from or to `public` is being stored. A client that used either name in
    /// that time would reach a subscription that is about to belong to somebody else.
    pub(super) fn check_not_being_renamed(
        &self,
        public: &SubscriptionName,
    ) -> Result<(), ProviderError> {
        if self.durables.is_being_renamed(public) {
            return Err(in_use(public, "a rename; try again".to_owned()));
        }
        Ok(())
    }
}
