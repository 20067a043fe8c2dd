//! Starts an application on an empty broker of each kind.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corriere::listener_container::ContainerStatus;
use corriere::prelude::*;
use corriere_templates::SendBuilder;
use tempfile::TempDir;

use crate::databases::Database;
use crate::measure::fault_proxy::FaultProxy;
use crate::measure::options::ServerKind;
use crate::measure::programs::Server;

/// The name of the queue under test, and the id of its listener.
pub(super) const JOBS: &str = "jobs";
const TIME_LIMIT: Duration = Duration::from_secs(300);
const BATCH: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Place {
    Memory,
    Journal,
    Server,
    Postgres,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) number: u32,
    note: String,
}

impl Job {
    pub(super) fn new(number: u32) -> Self {
        let note = "x".repeat(200);
        Self { number, note }
    }
}

/// Where a row is measured.
#[derive(Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) place: Place,
    pub(super) database: &'a Database,
    pub(super) directory: &'a Path,
}

/// A running application with a broker of its own.
pub(super) struct Stage {
    pub(super) app: Application,
    pub(super) template: JmsTemplate,
    pub(super) server: Option<Server>,
    proxy: Option<FaultProxy>,
    pub(super) directory: TempDir,
}

impl Site<'_> {
    /// Starts an application whose listener [`JOBS`] is stopped.
    pub(super) async fn start(self, listener: ListenerDef) -> Result<Stage> {
        self.start_with(listener, false).await
    }

    /// Like [`Self::start`], with a proxy that counts round trips.
    pub(super) async fn start_counting(self, listener: ListenerDef) -> Result<Stage> {
        self.start_with(listener, true).await
    }

    async fn start_with(self, listener: ListenerDef, has_proxy: bool) -> Result<Stage> {
        let directory = tempfile::tempdir_in(self.directory)?;
        let server = (self.place == Place::Server)
            .then(|| Server::start(ServerKind::Corriere, directory.path()))
            .transpose()?;
        let mut url = match &server {
            Some(server) => server.url.clone(),
            None if self.place == Place::Postgres => self.database.create_unique(),
            None => String::new(),
        };
        let mut proxy = None;
        if has_proxy {
            let address = url.split(['/', '@']).find(|it| it.starts_with("127."));
            let address = address.context("an embedded broker has no round trips")?;
            let near = proxy.insert(FaultProxy::start(&format!("tcp://{address}")).await);
            url = url.replace(address, near.url().trim_start_matches("tcp://"));
        }

        let builder = Application::without_config()
            .listeners([listener])
            .set("listeners.jobs.auto_start", false);
        let builder = match self.place {
            Place::Memory => builder,
            Place::Journal => builder.data_directory(directory.path()),
            Place::Server => builder.url(url),
            Place::Postgres => builder.set("data_sources.db.url", url),
        };
        let app = Box::pin(builder.start()).await?;
        Ok(Stage {
            template: app.template()?,
            app,
            server,
            proxy,
            directory,
        })
    }
}

/// Returns a listener that does nothing.
pub(super) fn idle_listener() -> ListenerDef {
    ListenerDef::new(JOBS, async |_: Job| {}).queue(JOBS)
}

impl Stage {
    /// Sends `size` jobs to [`JOBS`]. Every tenth has the property `tenth`.
    pub(super) async fn fill(&self, size: u32) -> Result<()> {
        self.fill_after(size, None).await
    }

    pub(super) async fn fill_after(&self, size: u32, delay: Option<Duration>) -> Result<()> {
        for first in (0..size).step_by(BATCH) {
            let mut batch = Vec::new();
            for number in (first..size).take(BATCH) {
                let mut message = Message::from_text(serde_json::to_string(&Job::new(number))?);
                message.set_property("tenth", number % 10 == 0)?;
                batch.push(message);
            }
            self.send_after(delay).send_batch(&batch).await?;
        }
        Ok(())
    }

    /// Even a delay of zero would lead a message through the scheduler.
    pub(super) fn send_after(&self, delay: Option<Duration>) -> SendBuilder<'_, &'static str> {
        let send = self.template.to(JOBS);
        match delay {
            Some(delay) => send.delay(delay),
            None => send,
        }
    }

    /// Starts the listener, and returns the seconds until `is_done`.
    pub(super) async fn drain(&self, is_done: impl Fn(ContainerStatus) -> bool) -> Result<f64> {
        let listener = self.app.listener_registry().get(JOBS)?;
        let start = Instant::now();
        self.app.listener_registry().start(JOBS).await?;
        while !is_done(listener.status()) {
            ensure!(
                start.elapsed() < TIME_LIMIT,
                "the listener has stalled: {:?}",
                listener.status()
            );
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(start.elapsed().as_secs_f64())
    }

    pub(super) fn proxy(&self) -> Result<&FaultProxy> {
        self.proxy.as_ref().context("the stage has no proxy")
    }

    /// Returns the round trips for each of the `size` items of `work`.
    pub(super) async fn round_trips<T>(
        &self,
        size: u32,
        work: impl Future<Output = Result<T>>,
    ) -> Result<f64> {
        let before = self.proxy()?.round_trips();
        work.await?;
        Ok((self.proxy()?.round_trips() - before) as f64 / f64::from(size))
    }

    /// Stops the application, and passes `figure` on.
    pub(super) async fn end(self, figure: f64) -> Result<f64> {
        self.app.stop().await;
        Ok(figure)
    }
}

/// Returns the seconds that `work` takes, and its result.
pub(super) async fn timed<T, E>(
    work: impl IntoFuture<Output = Result<T, E>>,
) -> Result<(f64, T), E> {
    let start = Instant::now();
    let result = work.await?;
    Ok((start.elapsed().as_secs_f64(), result))
}
