//! Liveness and readiness checks.

#[cfg(feature = "metrics")]
mod sampler;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::ConnectionFactory;
use corriere_core::internal::ConnectionFactoryInternals;
use easy_ext::ext;
use futures_util::future::{BoxFuture, join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use serde::Serialize;

#[cfg(feature = "metrics")]
use self::sampler::Sampler;
use crate::internal::ListenerContainerInternals;
use crate::listener_container::{Condition, ContainerState, ContainerStatus, WeakContainerSet};

/// How long the readiness check waits for one broker of a `failover:` URL before it also tries the
/// next one.
const NEXT_BROKER_DELAY: Duration = Duration::from_millis(250);

/// Checks the health of an application. Clones refer to the same application and do not keep it
/// running.
///
/// ```
/// async fn print_health(app: &corriere::Application) {
///     let report = app.health().readiness().await;
///     for (name, component) in &report.components {
///         println!("{name}: {:?}", component.status);
///     }
/// }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Health {
    phase: Arc<Mutex<ApplicationPhase>>,
    timeout: Duration,
    indicators: Arc<Mutex<Vec<Arc<dyn HealthIndicator>>>>,
    #[cfg(feature = "metrics")]
    sampler: Arc<Sampler>,
    /// Whether an endpoint calls [`Self::record_gauges`] for each scrape.
    #[cfg(feature = "metrics")]
    is_scraped: Arc<std::sync::atomic::AtomicBool>,
}

/// Reports an extension's health, and samples its metrics.
///
/// The methods' `is_running` argument is `false` while the application is starting or shutting
/// down.
pub trait HealthIndicator: Debug + Send + Sync {
    /// Returns the components that `probe` covers, by name. Does no I/O.
    fn check(&self, probe: HealthProbe<'_>, is_running: bool) -> Vec<(String, ComponentHealth)>;

    /// Checks the components whose readiness check needs I/O.
    ///
    /// The future must complete within `timeout`. This method is called only while the application
    /// is running.
    fn check_connections(
        &self,
        _timeout: Duration,
    ) -> BoxFuture<'_, Vec<(String, ComponentHealth)>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Updates the extension's gauges.
    fn sample_metrics(&self, _is_running: bool) {}

    /// Returns the gauges whose values need I/O. This method is called only when somebody reads the
    /// metrics.
    fn read_gauges(&self) -> BoxFuture<'_, Vec<GaugeValue>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}

/// One series of a gauge, with its value.
#[derive(Clone, Debug)]
pub struct GaugeValue {
    /// The name of the metric.
    pub name: &'static str,
    /// The help text of the metric.
    pub description: &'static str,
    /// The name and the value of each label.
    pub labels: Vec<(&'static str, String)>,
    /// The current value.
    pub value: f64,
}

impl GaugeValue {
    /// Sets the series in the current recorder.
    #[cfg(feature = "metrics")]
    pub(crate) fn record(&self) {
        metrics::describe_gauge!(self.name, self.description);
        metrics::gauge!(self.name, &self.labels).set(self.value);
    }
}

/// The kind of health check that is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthProbe<'a> {
    /// Whether the process should be restarted.
    Liveness,
    /// Whether the process can do its work.
    Readiness,
    /// A probe that only an extension knows.
    Named(&'a str),
}

/// The lifecycle phase of the application.
#[derive(Clone, Debug, Default)]
pub(super) enum ApplicationPhase {
    #[default]
    Starting,
    /// An extension waits for another process. The field explains why.
    Standby(String),
    Running(Arc<Components>),
    Stopping,
    Stopped,
}

/// The parts of a running application that health checks and metrics inspect.
#[derive(Debug)]
pub(crate) struct Components {
    pub(crate) listeners: WeakContainerSet,
    /// The connection factories, with their bean names.
    pub(crate) factories: Vec<(String, ConnectionFactory)>,
}

impl Health {
    pub(super) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            ..Self::default()
        }
    }

    pub(super) fn phase(&self) -> ApplicationPhase {
        self.phase.lock().clone()
    }

    pub(super) fn set_phase(&self, phase: ApplicationPhase) {
        *self.phase.lock() = phase;
    }

    /// Reports that the application has stopped, and releases what its extensions have registered.
    pub(super) fn set_stopped(&self) {
        self.set_phase(ApplicationPhase::Stopped);
        self.indicators.lock().clear();
    }

    fn ask_indicators(&self, probe: HealthProbe<'_>) -> BTreeMap<String, ComponentHealth> {
        let is_running = matches!(self.phase(), ApplicationPhase::Running(_));
        let indicators = self.indicators.lock().clone();
        indicators
            .iter()
            .flat_map(|indicator| indicator.check(probe, is_running))
            .collect()
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn is_scraped(&self) -> bool {
        self.is_scraped.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Returns the gauges whose values need I/O, including the readiness of each component.
    #[cfg(feature = "metrics")]
    pub(crate) async fn read_gauges(&self) -> Vec<GaugeValue> {
        // An unresponsive database makes each reading wait for its timeout. The readings run
        // concurrently, so that the waits do not add up.
        let indicators = self.indicators.lock().clone();
        let readings = join_all(indicators.iter().map(|indicator| indicator.read_gauges()));
        let (readings, report) = join(readings, self.readiness()).await;

        let mut gauges = Vec::from_iter(readings.into_iter().flatten());
        for (component, health) in report.components {
            gauges.push(GaugeValue {
                name: "corriere_health_status",
                description: "Readiness of a component: 0 is UP, 1 is DEGRADED and 2 is DOWN.",
                labels: vec![("component", component)],
                value: match health.status {
                    HealthStatus::Up => 0.0,
                    HealthStatus::Degraded => 1.0,
                    HealthStatus::Down => 2.0,
                },
            });
        }

        gauges
    }

    /// Checks whether the application can continue without a restart. This method does no I/O.
    ///
    /// The status is [`HealthStatus::Down`] if the embedded broker has failed, a listener has given
    /// up reconnecting, or the application has stopped. An outage of a remote broker only degrades
    /// the status, because a restart would not end the outage.
    #[must_use]
    pub fn liveness(&self) -> HealthReport {
        let mut checks = local_checks(&self.phase(), HealthStatus::Degraded);
        checks.extend(self.ask_indicators(HealthProbe::Liveness));
        HealthReport::new(checks)
    }

    /// Checks whether the application can send and receive messages now.
    ///
    /// The status is [`HealthStatus::Down`] in the same cases as for [`Health::liveness`], and
    /// also:
    ///
    /// - during startup and shutdown,
    /// - while a listener cannot subscribe,
    /// - while a broker or a database is unavailable.
    ///
    /// If a connection factory has no working connection, the check opens a connection and closes
    /// it again. It waits at most `management.health_timeout` (default: 2 s).
    ///
    /// This method is cancel safe.
    pub async fn readiness(&self) -> HealthReport {
        let mut connections = Vec::new();
        if let ApplicationPhase::Running(components) = self.phase() {
            let mut checks = Vec::new();
            for (name, factory) in &components.factories {
                checks.push(check_connection(name, factory, self.timeout));
            }

            let indicators = self.indicators.lock().clone();
            let of_extensions = indicators
                .iter()
                .map(|indicator| indicator.check_connections(self.timeout));
            let (brokers, others) = join(join_all(checks), join_all(of_extensions)).await;
            connections.extend(brokers.into_iter().chain(others.into_iter().flatten()));
        }

        let mut checks = local_checks(&self.phase(), HealthStatus::Down);
        checks.extend(connections);
        checks.extend(self.ask_indicators(HealthProbe::Readiness));
        HealthReport::new(checks)
    }
}

/// The methods of [`Health`] that only Corriere's own crates call.
#[ext(HealthInternals)]
pub impl Health {
    /// Reports that the startup waits for another process.
    fn set_standby(&self, reason: &str) {
        self.set_phase(ApplicationPhase::Standby(reason.to_owned()));
    }

    /// Adds an extension's components to the reports, until the application has stopped.
    fn add_indicator(&self, indicator: Arc<dyn HealthIndicator>) {
        self.indicators.lock().push(indicator);
    }

    /// Runs the probe that an extension offers under `name`. Returns `None` if none does.
    fn probe(&self, name: &str) -> Option<HealthReport> {
        let checks = self.ask_indicators(HealthProbe::Named(name));
        (!checks.is_empty()).then(|| HealthReport::new(checks))
    }

    /// Declares that an endpoint calls [`Self::record_gauges`] for each scrape. The gauges are then
    /// no longer read periodically in the background.
    #[cfg(feature = "metrics")]
    fn set_scraped(&self) {
        self.is_scraped
            .store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Writes the gauges whose values need I/O into `recorder`.
    ///
    /// Pass a new recorder for each scrape, so that the series of a deleted queue disappear from
    /// the output.
    #[cfg(feature = "metrics")]
    async fn record_gauges(&self, recorder: &(impl metrics::Recorder + Sync)) {
        let gauges = self.read_gauges().await;
        metrics::with_local_recorder(recorder, || gauges.iter().for_each(GaugeValue::record));
    }

    /// Updates the metrics that are sampled rather than counted.
    #[cfg(feature = "metrics")]
    fn sample_metrics(&self) {
        let phase = self.phase();
        let indicators = self.indicators.lock().clone();
        for indicator in indicators {
            indicator.sample_metrics(matches!(phase, ApplicationPhase::Running(_)));
        }
        if let ApplicationPhase::Running(components) = phase {
            self.sampler.sample(&components);
        }
    }
}

/// Runs the health checks that need no I/O. The `unavailable` argument is the status to report for
/// a component with a temporary outage.
fn local_checks(
    phase: &ApplicationPhase,
    unavailable: HealthStatus,
) -> BTreeMap<String, ComponentHealth> {
    let application = match phase {
        ApplicationPhase::Starting => ComponentHealth::new(unavailable, "starting"),
        ApplicationPhase::Standby(reason) => {
            ComponentHealth::new(unavailable, format!("standby: {reason}"))
        }
        ApplicationPhase::Running(_) => ComponentHealth::UP,
        ApplicationPhase::Stopping => ComponentHealth::new(unavailable, "stopping"),
        ApplicationPhase::Stopped => ComponentHealth::new(HealthStatus::Down, "stopped"),
    };
    let mut checks = BTreeMap::from([("application".to_owned(), application)]);

    let ApplicationPhase::Running(components) = phase else {
        return checks;
    };
    for container in components.listeners.all() {
        let health = check_listener(&container.status(), unavailable);
        checks.insert(format!("listeners.{}", container.listener().id), health);
        if let Some(job) = &container.settings().job {
            let job = job.status();
            let status = if job.problem.is_some() || job.is_failing {
                HealthStatus::Degraded
            } else {
                HealthStatus::Up
            };
            checks.insert(
                format!("jobs.{}", container.listener().id),
                ComponentHealth::new(status, job.to_string()),
            );
        }
    }

    checks
}

fn check_listener(status: &ContainerStatus, unavailable: HealthStatus) -> ComponentHealth {
    match (status.condition(), &status.hold) {
        (Condition::Failed(error), _) => ComponentHealth::new(HealthStatus::Down, error),
        (Condition::Disconnected(error), _) => ComponentHealth::new(unavailable, error),
        // The hold (the reason why the listener starts no handlers) describes the same problem. Use
        // the hold's text, which adds the end time if it is known.
        (Condition::Degraded(problem), Some(hold)) if hold.description == problem => {
            ComponentHealth::new(HealthStatus::Degraded, hold.to_string())
        }
        (Condition::Degraded(problem), _) => ComponentHealth::new(HealthStatus::Degraded, problem),
        (Condition::Healthy, Some(hold)) => {
            ComponentHealth::new(HealthStatus::Up, hold.to_string())
        }
        (Condition::Healthy, None) if status.state == ContainerState::Running => {
            ComponentHealth::UP
        }
        (Condition::Healthy, None) => ComponentHealth::new(HealthStatus::Up, "stopped"),
    }
}

async fn check_connection(
    name: &str,
    factory: &ConnectionFactory,
    timeout: Duration,
) -> (String, ComponentHealth) {
    // Connect without the client id. Only one connection can use that id, and the application's own
    // connection needs it.
    let factory = factory.clone().without_client_id();
    let health = match tokio::time::timeout(timeout, reach_any_broker(&factory)).await {
        // A broker's alarm only degrades the health. Consumers must keep running, because consuming
        // can end the alarm.
        Ok(Ok(())) => match factory
            .provider()
            .ok()
            .and_then(|provider| provider.alarm())
        {
            Some(alarm) => ComponentHealth::new(HealthStatus::Degraded, alarm),
            None => ComponentHealth::UP,
        },
        Ok(Err(errors)) => ComponentHealth::new(HealthStatus::Down, errors),
        Err(_) => ComponentHealth::new(
            HealthStatus::Down,
            format!("the broker did not respond within {timeout:?} (`management.health_timeout`)"),
        ),
    };
    (format!("connection_factories.{name}"), health)
}

/// Succeeds if the factory is connected or any of its brokers accepts a connection, and otherwise
/// returns all the errors. The attempts run concurrently, so that one unresponsive host cannot use
/// up the whole health check timeout.
async fn reach_any_broker(factory: &ConnectionFactory) -> Result<(), String> {
    // An open connection already monitors its broker. A new connection could pick an unresponsive
    // address, and fail the check although the application works.
    if factory.is_connected() {
        return Ok(());
    }

    let mut brokers = factory.broker_factories().into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut errors = Vec::new();
    loop {
        if let Some(broker) = brokers.next() {
            attempts.push(async move { broker.create_connection().await?.close().await });
        }

        match tokio::time::timeout(NEXT_BROKER_DELAY, attempts.next()).await {
            Ok(Some(Ok(()))) => return Ok(()),
            Ok(Some(Err(error))) => errors.push(error.to_string()),
            Ok(None) => return Err(errors.join("; ")),
            Err(_) => {}
        }
    }
}

/// The result of a health check. It serializes to the JSON body of the health endpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HealthReport {
    /// The worst status of any component.
    pub status: HealthStatus,
    /// The components by name: `application`, `broker`, `member`, `bridges.NAME.DIRECTION`,
    /// `listeners.ID`, `jobs.ID`, `connection_factories.NAME`, `data_sources.NAME` and
    /// `message_converters.NAME`.
    pub components: BTreeMap<String, ComponentHealth>,
}

impl HealthReport {
    fn new(components: BTreeMap<String, ComponentHealth>) -> Self {
        let status = components.values().map(|component| component.status).max();
        Self {
            status: status.unwrap_or(HealthStatus::Up),
            components,
        }
    }

    /// Returns `true` if the overall status is `Down`, in which case a health probe should fail.
    /// Returns `false` for `Degraded`.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.status == HealthStatus::Down
    }
}

/// The health of one component.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ComponentHealth {
    /// The status of the component.
    pub status: HealthStatus,
    /// An explanation of the status, or `None` if there is nothing to add.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

impl ComponentHealth {
    #[doc(hidden)]
    pub const UP: Self = Self {
        status: HealthStatus::Up,
        detail: None,
    };
}

/// The methods of [`ComponentHealth`] that only Corriere's own crates call.
#[ext(ComponentHealthInternals)]
pub impl ComponentHealth {
    /// Creates a result with a `detail` that explains its `status`.
    fn new(status: HealthStatus, detail: impl Into<String>) -> Self {
        Self {
            status,
            detail: Some(detail.into()),
        }
    }
}

/// A health status. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum HealthStatus {
    /// The component works as configured.
    Up,
    /// The component needs attention, for example because a handler is stalled.
    Degraded,
    /// The component does not work.
    Down,
}
