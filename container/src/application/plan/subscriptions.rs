//! Resolves each listener's durable or shared subscription, including its client id.

use corriere_config::internal::ConfigErrorInternals;
use corriere_core::Destination;
use corriere_core::client::validate_name;
use corriere_core::provider::SubscriptionKind;

use super::factories::NamedFactory;
use super::{Planner, in_definition};
use crate::config::{ConfigError, ListenerConfig, Setting};
use crate::listener::ListenerDef;

pub(super) struct NamedSubscription {
    pub(super) kind: SubscriptionKind,
    /// The client id of an unshared durable subscription. `None` for a shared subscription.
    pub(super) client_id: Option<String>,
}

/// Returns the name of the listener's saga, if the saga implicitly makes the listener's topic
/// subscription durable and shared.
pub(super) fn sharing_saga(listener: &ListenerDef, table: &ListenerConfig) -> Option<&'static str> {
    let has_opted_out = [&table.durable, &table.shared]
        .into_iter()
        .flatten()
        .any(|setting| !setting.value);
    if has_opted_out || table.client_id.is_some() {
        None
    } else {
        listener.saga
    }
}

impl Planner<'_> {
    /// Resolves the listener's durable or shared subscription. Returns `Some(None)` if it has
    /// neither. If the settings are invalid, reports the error and returns `None`.
    pub(super) fn subscription(
        &mut self,
        listener: &ListenerDef,
        table: &ListenerConfig,
        destination: &Destination,
        factory: &NamedFactory,
    ) -> Option<Option<NamedSubscription>> {
        let durable = &table.durable;
        let client_id = table.client_id.clone();
        let mut shared = table.shared.clone();
        let mut subscription = table.subscription.clone();
        if destination.is_topic()
            && let Some(saga) = sharing_saga(listener, table)
        {
            let location = in_definition(listener, "topic");
            shared.get_or_insert(Setting {
                value: true,
                location: location.clone(),
            });
            subscription.get_or_insert(Setting {
                value: format!("saga.{saga}.{}", destination.name()),
                location,
            });
        }

        let shared = shared.as_ref().filter(|shared| shared.value);
        // A shared subscription needs an explicit name. The listener id is not a safe default,
        // because unrelated applications with the same listener id would then share their messages.
        if let Some(shared) = shared
            && subscription.is_none()
        {
            self.problems.push(ConfigError::value(
                shared.location.clone(),
                "set without `subscription`".to_owned(),
                "a `subscription` name, which identifies the listeners that share messages"
                    .to_owned(),
            ));
            return None;
        }

        let name = match durable {
            _ if shared.is_some() => subscription,
            Some(Setting { value: false, .. }) => return Some(None),
            Some(Setting { location, .. }) if subscription.is_none() => Some(Setting {
                value: listener.id.to_owned(),
                location: location.clone(),
            }),
            _ => subscription,
        };

        let mut is_valid = true;
        let named = [&name, &client_id].into_iter().flatten();
        for setting in named.filter(|configured| validate_name(&configured.value).is_some()) {
            self.reject(
                setting,
                "a name of at most 1,024 bytes, without control characters",
            );
            is_valid = false;
        }

        let Some(name) = name else {
            if let Some(client_id) = client_id {
                self.reject(
                    &client_id,
                    "`durable` or `subscription` to be set too, because only durable subscriptions need a client id",
                );
                return None;
            }
            return is_valid.then_some(None);
        };
        if !destination.is_topic() {
            let expected = format!(
                "a topic listener, because queue `{}` cannot have subscriptions",
                destination.name()
            );
            self.reject(&name, &expected);
            return None;
        }

        if shared.is_some() {
            if let Some(client_id) = client_id {
                self.reject(
                    &client_id,
                    "no `client_id`, because a shared subscription does not belong to a client",
                );
                return None;
            }
            let kind = match durable {
                Some(Setting { value: false, .. }) => SubscriptionKind::Shared(name.value.into()),
                _ => SubscriptionKind::SharedDurable(name.value.into()),
            };
            return is_valid.then_some(Some(NamedSubscription {
                kind,
                client_id: None,
            }));
        }

        let factory_client_id = || factory.factory.client_id().map(str::to_owned);
        let Some(client_id) = client_id
            .map(|configured| configured.value)
            .or_else(factory_client_id)
        else {
            let id = listener.id;
            let factory = &factory.name;
            let expected = format!(
                "a client id: set `client_id` in the attribute or in `[listeners.{id}]`, or in \
                 `[connection_factories.{factory}]`"
            );
            self.reject(&name, &expected);
            return None;
        };

        let kind = SubscriptionKind::Durable(name.value.into());
        is_valid.then_some(Some(NamedSubscription {
            kind,
            client_id: Some(client_id),
        }))
    }
}
