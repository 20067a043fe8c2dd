//! Handles durable subscription commands.

use std::sync::Arc;

use corriere_activemq::structures::{self as wire, JavaException};
use corriere_core::provider::{Capability, Command, ListedSubscription, SHARED_CLIENT_ID};

use super::{Connection, PendingAction, Rejection, Responder};

/// The number of subscriptions in one `BrokerSubscriptionInfo`. An OpenWire array holds at most
/// 32,767 elements.
const SUBSCRIPTIONS_PER_COMMAND: usize = 1_000;

impl Connection {
    /// Sends a list of subscriptions in at least one command, so that the client can tell that it
    /// is empty.
    pub(crate) fn send_subscriptions(&self, subscriptions: &[ListedSubscription]) {
        let mut infos = subscriptions.iter().map(|subscription| wire::ConsumerInfo {
            client_id: subscription.client_id.clone(),
            subscription_name: Some(Arc::clone(&subscription.name)),
            destination: Some((&subscription.destination).into()),
            ..Default::default()
        });
        for _ in 0..subscriptions
            .len()
            .div_ceil(SUBSCRIPTIONS_PER_COMMAND)
            .max(1)
        {
            let subscription_infos = Some(infos.by_ref().take(SUBSCRIPTIONS_PER_COMMAND).collect());
            let part = wire::BrokerSubscriptionInfo {
                subscription_infos,
                ..Default::default()
            };
            self.deliveries.send_response(part);
        }
    }

    /// Checks that the provider supports durable subscriptions. `name` is the subscription name for
    /// the error message.
    pub(crate) fn check_durable(&self, name: &str) -> Result<(), Rejection> {
        if self
            .provider()?
            .capabilities()
            .has(Capability::DurableSubscriptions)
        {
            return Ok(());
        }
        let reason =
            format!("cannot subscribe to `{name}`: durable subscriptions are not supported");
        Err(Rejection::new(JavaException::Jms, reason))
    }

    /// Removes a durable subscription that is shared or belongs to this connection's client id.
    pub(crate) fn unsubscribe(
        &mut self,
        info: &wire::RemoveSubscriptionInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let provider = self.provider()?;
        let name = info.subscription_name.clone().unwrap_or_default();
        let reject =
            |reason: String| Err(Rejection::new(JavaException::InvalidDestination, reason));
        if !provider
            .capabilities()
            .has(Capability::DurableSubscriptions)
        {
            return reject(format!(
                "cannot remove `{name}`: durable subscriptions are not supported"
            ));
        }

        let owner = info.client_id.as_deref().unwrap_or_default();
        if self.dialect.has_shared_subscriptions() && owner == SHARED_CLIENT_ID {
            return self.submit(
                Command::Unsubscribe {
                    name,
                    is_shared: true,
                },
                PendingAction::Respond(responder),
            );
        }

        if !owner.is_empty() && self.client_id.as_deref() != Some(owner) {
            return reject(format!(
                "subscription `{name}` of client `{owner}` cannot be removed by client `{}`",
                self.client_id()
            ));
        }

        self.submit(
            Command::Unsubscribe {
                name,
                is_shared: false,
            },
            PendingAction::Respond(responder),
        )
    }
}
