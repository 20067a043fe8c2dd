//! Reloads the users file and the certificates while the broker runs.

use std::time::Duration;

use corriere_net::Network;
use tokio_util::task::AbortOnDropHandle;

/// The interval between checks for changes to the users file and certificates. The files are polled rather
/// than watched, because polling works on every file system and detects the symlink swap with which
/// Kubernetes updates a secret.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Spawns a task that reloads the users file and certificates when they change. The task checks periodically
/// and on SIGHUP.
pub(super) fn spawn(network: Network) -> AbortOnDropHandle<()> {
    #[cfg(unix)]
    let mut hangups = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).ok();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut logged = Vec::new();
        loop {
            #[cfg(unix)]
            let hangup = async { hangups.as_mut()?.recv().await };
            #[cfg(not(unix))]
            let hangup = async { None };
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Some(()) = hangup => {
                    tracing::info!("received SIGHUP; reloading users and certificates");
                    logged.clear();
                }
            }
            let network = network.clone();
            let errors = tokio::task::spawn_blocking(move || reload(&network)).await.unwrap_or_default();
            for error in errors.iter().filter(|error| !logged.contains(*error)) {
                tracing::error!(%error, "reload failed; the previous settings remain in effect");
            }
            logged = errors;
        }
    }))
}

/// Reloads the users file and the certificates, and returns any errors. An error in one file does not prevent
/// the others from being reloaded.
#[cfg_attr(
    not(any(feature = "security", feature = "tls")),
    expect(unused_variables, reason = "nothing to reload")
)]
fn reload(network: &Network) -> Vec<String> {
    let errors: &[Option<String>] = &[
        #[cfg(feature = "security")]
        network.reload_users().err().map(|error| error.to_string()),
        #[cfg(feature = "tls")]
        network.tls().and_then(|tls| tls.reload().err()).map(|error| error.to_string()),
    ];
    errors.iter().flatten().cloned().collect()
}
