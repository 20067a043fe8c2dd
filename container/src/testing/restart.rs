//! Simulated crashes and restarts of a test application.

use corriere_broker::Broker;
use corriere_store::fs::CrashMode;

use super::running_app::RunningTestApp;
use super::setup::Instance;
use crate::listener_container::ListenerContainer;

impl RunningTestApp {
    /// Simulates `kill -9` and restarts the application. All written data survives, whether fsynced or not.
    /// Running handlers are aborted, and their unsettled messages are redelivered with a higher delivery
    /// count. Pending operations on the old connections fail.
    ///
    /// The clock and the beans registered by the test are preserved. Configured beans, listeners and counters
    /// are recreated. A blocking handler cannot be aborted: it keeps running but cannot affect the new
    /// broker.
    ///
    /// # Panics
    /// Panics if the restart fails.
    pub async fn crash(self) -> Self {
        self.crash_and_restart(CrashMode::Process, " after the crash").await
    }

    /// Like [`RunningTestApp::crash`], but simulates a power failure. `seed` determines which unsynced writes
    /// survive.
    ///
    /// # Panics
    /// Panics if the restart fails.
    pub async fn power_cut(self, seed: u64) -> Self {
        self.crash_and_restart(
            CrashMode::PowerCut { seed },
            &format!(" after the power cut with seed {seed}"),
        )
        .await
    }

    /// Stops the application with [`Application::stop`](crate::application::Application::stop) and restarts
    /// it on the same store. The clock and the beans registered by the test are preserved.
    ///
    /// # Panics
    /// Panics if the restart fails.
    pub async fn restart(self) -> Self {
        let Instance { setup, files, application, broker, .. } = self.instance;
        application.stop().await;
        stop(broker).await;
        // Invalidate any file handles that are still open.
        Self::new(setup.start(files.crash(CrashMode::Process), " after the restart").await)
    }

    async fn crash_and_restart(self, mode: CrashMode, context: &str) -> Self {
        let Self { instance: Instance { setup, files, application, broker, .. }, template } = self;
        // Crash the file system first, so that the old instance's cleanup cannot affect the recovered state.
        let surviving_files = files.crash(mode);
        let kills: Vec<_> = application.containers().iter().map(ListenerContainer::kill).collect();
        stop(broker).await;
        for kill in kills {
            kill.await;
        }
        drop((application, template));
        Self::new(setup.start(surviving_files, context).await)
    }
}

/// Stops the broker on a blocking thread, because closing the store blocks.
async fn stop(broker: Broker) {
    if let Err(error) = tokio::task::spawn_blocking(move || broker.stop()).await {
        std::panic::resume_unwind(error.into_panic());
    }
}
