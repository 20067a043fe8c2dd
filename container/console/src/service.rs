//! What all consoles of one application share.

use std::sync::{Arc, Weak};
use std::time::Instant;

use corriere_config::DEFAULT_TEMPLATE;
use corriere_container::application::{Application, ListenerRegistry};
use corriere_container::internal::{
    ApplicationInternals, BeanInternals, BeansInternals, ListenerContainerInternals,
};
use corriere_container::observability::Health;
use corriere_container::sends::SendTable;
use corriere_container::service::instance_name;
use corriere_core::Clock;
#[cfg(feature = "sql")]
use corriere_sql::{Outbox, saga::SagaStore};
use corriere_templates::JmsTemplate;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::counts::{Counter, Counts};
use crate::instances::Instances;
use crate::meters::{Meters, SAMPLE_INTERVAL};
use crate::redactor::Redactor;
use crate::view::Viewer;

/// The console's view of an application. A router can outlive the application, so this type keeps
/// no part of it alive.
#[derive(Debug)]
pub(crate) struct Service {
    /// The name of the program.
    pub(crate) name: String,
    /// The name that distinguishes this process from the service's other instances.
    pub(crate) instance: String,
    pub(crate) clock: Clock,
    pub(crate) started_at: Instant,
    pub(crate) registry: ListenerRegistry,
    pub(crate) health: Health,
    /// The operators' API, which reaches all instances and their messages.
    pub(crate) api: corriere_container::service::Service,
    instances: tokio::sync::Mutex<Option<Arc<Instances>>>,
    redactors: Vec<Redactor>,
    pub(crate) sends: Arc<SendTable>,
    pub(crate) meters: Mutex<Meters>,
    pub(crate) counter: Counter,
    /// The templates, the default one first.
    pub(crate) templates: Vec<Weak<JmsTemplate>>,
    /// The outboxes, each with the name of its data source.
    #[cfg(feature = "sql")]
    pub(crate) outboxes: Vec<(String, Weak<Outbox>)>,
    #[cfg(feature = "sql")]
    pub(crate) saga_stores: Vec<Weak<SagaStore>>,
    pub(crate) runtime: Handle,
    stopping: CancellationToken,
}

impl Service {
    /// Begins to measure `application`, until [`Service::stop`].
    pub(crate) fn start(
        application: &Application,
        clock: Clock,
        started_at: Instant,
        runtime: Handle,
    ) -> Arc<Self> {
        let beans = application.beans();
        let mut templates = Vec::from_iter(
            beans
                .all_named::<JmsTemplate>()
                .map(|(name, bean)| (name, bean.into_arc())),
        );
        templates.sort_by_key(|(name, _)| *name != DEFAULT_TEMPLATE);

        let service = Arc::new(Self {
            name: program_name(),
            instance: instance_name(),
            clock,
            started_at,
            registry: application.listener_registry(),
            health: application.health(),
            api: application.service(),
            instances: tokio::sync::Mutex::default(),
            redactors: beans
                .all::<Redactor>()
                .map(|bean| Redactor::clone(&bean))
                .collect(),
            sends: application.sends(),
            meters: Mutex::default(),
            counter: Counter::new(),
            templates: templates
                .iter()
                .map(|(_, template)| Arc::downgrade(template))
                .collect(),
            #[cfg(feature = "sql")]
            outboxes: beans
                .all_named::<Outbox>()
                .map(|(name, outbox)| (name.to_owned(), Arc::downgrade(&outbox.into_arc())))
                .collect(),
            #[cfg(feature = "sql")]
            saga_stores: beans
                .all::<SagaStore>()
                .map(|store| Arc::downgrade(&store.into_arc()))
                .collect(),
            runtime,
            stopping: CancellationToken::new(),
        });

        service.sample();
        service.spawn(Arc::clone(&service).keep_sampling());
        let counting = Arc::clone(&service);
        service.spawn(async move {
            counting
                .counter
                .run(&counting.registry, &counting.api)
                .await;
        });

        service
    }

    /// Ends the measuring.
    pub(crate) fn stop(&self) {
        self.stopping.cancel();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Runs `work` until it completes or the application begins to stop.
    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.runtime
            .spawn(self.stopping.clone().run_until_cancelled_owned(work));
    }

    /// Returns the latest counts of backlogs and dead letters, and requests new counts if they are
    /// old.
    pub(crate) async fn counts(&self) -> Counts {
        self.counter.read().await
    }

    pub(crate) async fn instances(&self) -> Arc<Instances> {
        let mut latest = self.instances.lock().await;
        if let Some(instances) = latest.as_ref().filter(|instances| instances.is_recent()) {
            return Arc::clone(instances);
        }
        let instances = Instances::read(&self.api).await;
        Arc::clone(latest.insert(Arc::new(instances)))
    }

    /// Makes the next request see what an action has changed in the other instances.
    pub(crate) async fn forget_instances(&self) {
        *self.instances.lock().await = None;
    }

    /// Returns the viewer for the messages of `listener`. Pass `None` for messages that belong to
    /// no listener.
    pub(crate) fn viewer(&self, listener: Option<&str>) -> Viewer<'_> {
        let container = listener.and_then(|id| self.registry.get(id).ok());
        Viewer::new(
            &self.redactors,
            container.map(|it| Arc::clone(&it.settings().converter)),
        )
    }

    async fn keep_sampling(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.sample();
        }
    }

    fn sample(&self) {
        self.meters
            .lock()
            .sample(&self.registry.all(), &self.sends, self.clock.now());
    }
}

fn program_name() -> String {
    let program = std::env::current_exe().unwrap_or_default();
    program.file_stem().map_or_else(
        || "service".to_owned(),
        |name| name.to_string_lossy().into_owned(),
    )
}
