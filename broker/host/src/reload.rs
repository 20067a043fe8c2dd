//! Reloads the users file, the permission rules and the certificates while the broker runs.

use std::time::Duration;

use corriere_broker::Broker;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_net::Network;
use corriere_config::Document;
#[cfg(feature = "security")]
use corriere_config::internal::DocumentInternals;
use tokio_util::task::AbortOnDropHandle;

#[cfg(feature = "security")]
use crate::config::EmbeddedBrokerConfig;
use crate::config::NetworkConfig;

/// The interval between checks for changes to the files. The files are polled rather than watched,
/// because polling works on every file system and detects the symlink swap with which Kubernetes
/// updates a secret.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
#[cfg_attr(
    not(feature = "security"),
    allow(dead_code, reason = "there are no users or rules to reload")
)]
pub(crate) struct Reloader {
    network: Network,
    /// The configuration from which the current rules were read.
    document: Document,
    listener_ids: Vec<&'static str>,
    has_rules: bool,
    /// Whether the broker has yet to see the current users and rules.
    has_changed: bool,
}

impl Reloader {
    pub(crate) fn new(
        network: Network,
        config: &NetworkConfig,
        document: Document,
        listener_ids: Vec<&'static str>,
    ) -> Self {
        let has_rules = !config.permissions.is_empty();
        let mut reloader = Self {
            network,
            document,
            listener_ids,
            has_rules,
            has_changed: true,
        };
        // A standby may have read its configuration long ago. The task logs any error that
        // persists.
        reloader.reload();
        reloader
    }

    /// Spawns a task that reloads the files when they change. The task checks periodically and on
    /// SIGHUP.
    pub(crate) fn spawn(mut self, broker: Broker) -> AbortOnDropHandle<()> {
        #[cfg(unix)]
        let mut hangups =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).ok();
        AbortOnDropHandle::new(tokio::spawn(async move {
            // This is a separate task, so that a slow directory does not delay reloads.
            #[cfg(feature = "ldap")]
            let _watcher = self.network.has_users().then(|| {
                AbortOnDropHandle::new(tokio::spawn(watch_directory(
                    self.network.clone(),
                    broker.clone(),
                )))
            });
            let mut logged = Vec::new();
            loop {
                #[cfg(unix)]
                let hangup = async { hangups.as_mut()?.recv().await };
                #[cfg(not(unix))]
                let hangup = async { None };
                tokio::select! {
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                    Some(()) = hangup => {
                        tracing::info!("received SIGHUP; reloading users, permissions and certificates");
                        logged.clear();
                    }
                }
                let errors;
                (errors, self) = match tokio::task::spawn_blocking(move || (self.reload(), self))
                    .await
                {
                    Ok(reloaded) => reloaded,
                    Err(error) if error.is_cancelled() => return,
                    Err(error) => {
                        return tracing::error!(%error, "reloading has stopped; restart the broker");
                    }
                };
                for error in errors.iter().filter(|error| !logged.contains(*error)) {
                    tracing::error!(%error, "reload failed; the previous settings remain in effect");
                }
                logged = errors;
                if std::mem::take(&mut self.has_changed) {
                    broker.resume_schedules();
                    #[cfg(feature = "security")]
                    warn_about_unowned_subscriptions(&self.network, &broker);
                }
            }
        }))
    }

    /// Reloads the files, and returns any errors. An error in one file does not prevent the others
    /// from being reloaded.
    fn reload(&mut self) -> Vec<String> {
        let errors: &[Option<String>] = &[
            #[cfg(feature = "security")]
            self.reload_rules().err(),
            #[cfg(feature = "security")]
            self.reload_users().err(),
            #[cfg(feature = "tls")]
            self.network
                .tls()
                .and_then(|tls| tls.reload().err())
                .map(|error| error.to_string()),
        ];
        errors.iter().flatten().cloned().collect()
    }

    #[cfg(feature = "security")]
    fn reload_users(&mut self) -> Result<(), String> {
        self.has_changed |= self
            .network
            .reload_users()
            .map_err(|error| error.to_string())?;
        Ok(())
    }

    #[cfg(feature = "security")]
    fn reload_rules(&mut self) -> Result<(), String> {
        if !self.network.has_users() {
            return Ok(());
        }
        let Some(document) = self.document.reread().map_err(|error| error.to_string())? else {
            return Ok(());
        };

        let configuration = document
            .read(&self.listener_ids)
            .map_err(|error| error.to_string())?;
        let broker = configuration.table::<EmbeddedBrokerConfig>();
        let rules = broker.map_or_default(|it| crate::network::rules(&it.network));

        // Editors truncate a file before they write it. That must not open every destination to
        // every user.
        if rules.is_empty() && self.has_rules {
            return Err(
                "`broker.permissions` has no rules, which would permit everything; restart the broker to \
                        confirm this"
                    .to_owned(),
            );
        }
        (self.document, self.has_rules) = (document, !rules.is_empty());
        self.has_changed |= self.network.set_rules(rules);
        Ok(())
    }
}

/// Keeps the directory entries of the owners of schedules current, and resumes the schedules that
/// they permit again.
#[cfg(feature = "ldap")]
async fn watch_directory(network: Network, broker: Broker) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if network.recheck_schedule_owners().await {
            broker.resume_schedules();
        }
    }
}

/// Warns about the durable subscriptions that collect messages although no user can resume them.
/// The first call is one [`POLL_INTERVAL`] after the start, when the application's own listeners
/// have resumed their subscriptions.
#[cfg(feature = "security")]
fn warn_about_unowned_subscriptions(network: &Network, broker: &Broker) {
    if !network.has_users() {
        return;
    }
    let mut unowned = broker.durable_subscriptions();
    unowned.retain(|it| {
        !it.is_active
            && network
                .subscription_owner(&it.client_id, &it.name)
                .is_none()
    });
    if let Some(first) = unowned.first() {
        tracing::warn!(
            count = unowned.len(),
            messages = unowned.iter().map(|it| it.counts.pending).sum::<u64>(),
            first_client_id = &*first.client_id,
            first_name = &*first.name,
            "durable subscriptions have no owner, so remote clients cannot resume them; use \
             `corriere subscriptions assign`, or delete them"
        );
    }
}
