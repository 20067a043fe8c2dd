//! Simulated crashes and restarts of a test application.

use corriere_broker::Broker;
use corriere_broker_simulation::CrashMode;

use super::observer::OutcomeRecorder;
use super::running_app::RunningTestApp;
use super::setup::TestInstance;
use corriere_container::harness;

impl RunningTestApp {
    /// Simulates `kill -9` and restarts the application.
    ///
    /// All written data survives, whether fsynced or not. Running handlers are aborted, and their
    /// unsettled messages are redelivered with a higher delivery count. Pending operations on the
    /// old connections fail.
    ///
    /// The clock and the beans registered by the test are preserved. Configured beans, listeners
    /// and counters are recreated. A blocking handler cannot be aborted: it keeps running but
    /// cannot affect the new broker.
    ///
    /// # Panics
    /// Panics if the restart fails.
    pub async fn crash(self) -> Self {
        self.crash_and_restart(CrashMode::Process, " after the crash")
            .await
    }

    /// Like [`RunningTestApp::crash`], but simulates a power failure. `seed` determines which
    /// unsynced writes survive.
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

    /// Stops the application with
    /// [`Application::stop`](corriere_container::application::Application::stop) and restarts it on
    /// the same store. The clock and the beans registered by the test are preserved.
    ///
    /// # Panics
    /// Panics if the restart fails.
    pub async fn restart(self) -> Self {
        let TestInstance {
            setup,
            files,
            broker,
            ..
        } = self.stop().await.instance;
        stop(broker).await;
        // Invalidate any file handles that are still open.
        Self::new(
            setup
                .start(files.crash(CrashMode::Process), " after the restart")
                .await,
        )
    }

    /// Stops the application gracefully, but keeps its broker and its clock.
    ///
    /// This simulates an outage of a service that uses a remote broker. The method does nothing if
    /// the application is already stopped.
    ///
    /// Until [`RunningTestApp::start`], the test can send, receive and advance the clock. Methods
    /// that need the application, such as [`RunningTestApp::idle`], panic.
    pub async fn stop(mut self) -> Self {
        if let Some(application) = self.instance.take_application().await {
            application.stop().await;
        }
        self
    }

    /// Starts the application again after [`RunningTestApp::stop`]. The databases and the beans
    /// registered by the test are preserved. Configured beans, listeners and their `acked` and
    /// `failed` counts are recreated.
    ///
    /// # Panics
    /// Panics if the application is running, or if startup fails.
    pub async fn start(mut self) -> Self {
        let TestInstance {
            setup,
            application,
            outcomes,
            ..
        } = &mut self.instance;
        assert!(
            application.is_none(),
            "the application is already running; call `stop` first"
        );
        *outcomes = OutcomeRecorder::new(&setup.run);
        self.instance.start_application(" after the stop").await;
        self
    }

    async fn crash_and_restart(mut self, mode: CrashMode, context: &str) -> Self {
        let application = self.instance.take_application().await;
        let Self {
            instance:
                TestInstance {
                    setup,
                    files,
                    broker,
                    ..
                },
            template,
            ..
        } = self;

        // Crash the file system first, so that the old instance's cleanup cannot affect the
        // recovered state.
        let surviving_files = files.crash(mode);
        let containers = application
            .as_ref()
            .map_or_default(|app| app.listener_registry().all());
        let kills: Vec<_> = containers.iter().map(harness::kill).collect();
        stop(broker).await;
        for kill in kills {
            kill.await;
        }

        drop((containers, application, template));
        Self::new(setup.start(surviving_files, context).await)
    }
}

/// Stops the broker on a blocking thread, because closing the store blocks.
async fn stop(broker: Broker) {
    if let Err(error) = tokio::task::spawn_blocking(move || broker.stop()).await {
        std::panic::resume_unwind(error.into_panic());
    }
}
