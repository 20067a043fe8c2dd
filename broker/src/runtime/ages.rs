//! Reads the timestamps from which the age of a queue's recovered messages is computed.
//!
//! Monitoring starts these reads but never waits for them, so it also answers while the store is
//! unavailable.

use std::sync::{Arc, Weak};

use corriere_broker_store::StoredId;
use corriere_core::Timestamp;
use tokio::sync::oneshot;

use super::BrokerRuntime;
use crate::machine::AgeProbe;

impl BrokerRuntime {
    /// Runs `probes` in the background, unless earlier ones are still running.
    pub(crate) fn probe_ages(&self, probes: Vec<AgeProbe>) {
        if probes.is_empty() {
            return;
        }
        let Ok(turn) = Arc::clone(&self.age_probes).try_lock_owned() else {
            return;
        };
        let weak = self.weak_self.clone();
        self.spawn(async move {
            for probe in probes {
                let sent = earliest_timestamp(&weak, &probe).await;
                let Some(runtime) = weak.upgrade() else { break };
                runtime.query(|machine| machine.end_age_probe(&probe, sent));
            }
            drop(turn);
        });
    }
}

/// Ignores a message that cannot be read, which its queue reports when it needs the message.
async fn earliest_timestamp(runtime: &Weak<BrokerRuntime>, probe: &AgeProbe) -> Option<Timestamp> {
    let mut ids: Vec<StoredId> = probe.messages.clone();
    for range in &probe.pages {
        let (sender, receiver) = oneshot::channel();
        runtime.upgrade()?.scan(
            range.clone(),
            Box::new(move |result| drop(sender.send(result))),
        );
        if let Ok(Ok(listed)) = receiver.await {
            ids.extend(listed.first().map(|message| message.stored));
        }
    }

    let mut times = probe.known.clone();
    // The bodies count towards no memory limit, so only one is loaded at a time.
    for id in ids {
        let (sender, receiver) = oneshot::channel();
        runtime
            .upgrade()?
            .load(vec![id], Box::new(move |loaded| drop(sender.send(loaded))));
        for (_, message) in receiver.await.unwrap_or_default() {
            times.extend(message.ok().map(|message| message.headers().timestamp));
        }
    }
    // A producer can disable timestamps.
    times.into_iter().filter(|time| time.0 > 0).min()
}
