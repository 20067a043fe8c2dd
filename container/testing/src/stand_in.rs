//! Redirects the application's connection factories to the test broker. Each factory keeps the
//! rules of the broker that the test broker replaces.

use std::sync::{Arc, OnceLock};

use corriere_broker::Broker;
use corriere_container::extension::vm_name;
use corriere_container::harness::StandIn;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::Provider;
use corriere_core::{ConnectionFactory, JmsError};
use parking_lot::Mutex;

use super::registry;
use super::rules::{RuledProvider, Rules};
use super::run::TestRun;

/// The names that [`TestApp::provider`](crate::TestApp::provider) accepts, each with a URL of its
/// provider.
const PROVIDERS: [(&str, &str); 5] = [
    (
        "kafka",
        "kafka://localhost:9092?kafka.group.id=test.{destination}",
    ),
    ("nats", "nats://localhost:4222"),
    ("rabbitmq", "rabbitmq://localhost:5672"),
    ("postgres", "postgres://localhost/test"),
    ("activemq", "tcp://localhost:61616"),
];
const CORRIERE: &str = "corriere";

/// Where the rules of the test broker come from.
#[derive(Clone, Debug, Default)]
pub(super) enum Production {
    /// The rules come from the URL of each connection factory.
    #[default]
    Configured,
    Corriere,
    Named(Rules),
}

impl Production {
    /// Fails if `name` is unknown, or if its provider is not linked.
    pub(super) fn named(name: &str) -> Result<Self, String> {
        if name.eq_ignore_ascii_case(CORRIERE) {
            return Ok(Self::Corriere);
        }
        let Some((_, url)) = PROVIDERS
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
        else {
            let known = PROVIDERS.map(|(known, _)| known).join("`, `");
            return Err(format!(
                "unknown provider `{name}`; expected `{known}` or `{CORRIERE}`"
            ));
        };
        let factory = ConnectionFactory::from_url(url).map_err(|error| error.to_string())?;
        let rules =
            Rules::of(&factory).map_err(|error| format!("cannot test for `{name}`: {error}"))?;
        Ok(rules.map_or(Self::Corriere, Self::Named))
    }
}

/// The providers that one application connects through.
#[derive(Debug)]
pub(super) struct StandIns {
    broker: Broker,
    /// The URL that stands for an embedded broker.
    url: String,
    /// The provider that connects to the test broker and injects the faults.
    faults: Arc<dyn Provider>,
    production: Production,
    /// The queues in the application's database, which it would use instead of an embedded broker.
    default_queues: Option<ConnectionFactory>,
    run: Arc<TestRun>,
    /// The rules of each factory that has been replaced.
    replaced: Mutex<Vec<Option<Rules>>>,
    /// Keeps the registered providers alive.
    providers: Mutex<Vec<Arc<dyn Provider>>>,
    for_test: OnceLock<ConnectionFactory>,
}

impl StandIns {
    pub(super) fn new(
        broker: Broker,
        faults: Arc<dyn Provider>,
        production: Production,
        default_queues: Option<ConnectionFactory>,
        run: Arc<TestRun>,
    ) -> Self {
        Self {
            url: registry::register(broker.name(), &faults),
            broker,
            faults,
            production,
            default_queues,
            run,
            replaced: Mutex::default(),
            providers: Mutex::default(),
            for_test: OnceLock::new(),
        }
    }

    pub(super) fn url(&self) -> &str {
        &self.url
    }

    /// Returns the factory for the test's own sends and receives, which get no faults.
    ///
    /// The test plays the role of other services on the application's broker. The factory therefore
    /// follows that broker's rules, unless the application uses several kinds of broker.
    pub(super) fn factory_for_test(&self) -> &ConnectionFactory {
        self.for_test.get_or_init(|| {
            ConnectionFactory::from_url(&self.url_for_test())
                .unwrap_or_else(|error| panic!("{error}"))
        })
    }

    fn url_for_test(&self) -> String {
        let replaced = self.replaced.lock().clone();
        let name = |rules: &Option<Rules>| rules.as_ref().map(Rules::broker);
        match replaced.first() {
            Some(first @ Some(rules))
                if replaced.iter().all(|other| name(other) == name(first)) =>
            {
                self.register(self.with_rules(rules.clone(), Arc::new(self.broker.clone())))
            }
            _ => format!("vm://{}", self.broker.name()),
        }
    }

    fn with_rules(&self, rules: Rules, route: Arc<dyn Provider>) -> Arc<dyn Provider> {
        self.run.on_rules(rules.broker());
        Arc::new(RuledProvider {
            rules,
            route,
            broker: self.broker.clone(),
            run: Arc::clone(&self.run),
        })
    }

    /// Registers `provider` under a URL that looks like a remote broker to the application, and
    /// returns the URL.
    fn register(&self, provider: Arc<dyn Provider>) -> String {
        let mut providers = self.providers.lock();
        let url = registry::register(
            &format!("{}/{}", self.broker.name(), providers.len()),
            &provider,
        );
        providers.push(provider);
        url
    }
}

impl StandIn for StandIns {
    fn replace(&self, configured: &ConnectionFactory) -> Result<ConnectionFactory, JmsError> {
        let real = match &self.default_queues {
            Some(queues) if configured.url() == self.url => queues,
            _ => configured,
        };

        let is_embedded = real
            .broker_urls()
            .iter()
            .all(|url| vm_name(url).is_some() || url.starts_with("peer:"));
        let own_rules = if is_embedded {
            Ok(None)
        } else {
            Rules::of(real)
        };
        let rules = match (&self.production, own_rules) {
            (Production::Configured, own) => own?,
            (Production::Corriere, _) => None,
            // If the configured URL names the same broker, prefer its rules, because the URL may
            // have options such as a size limit.
            (Production::Named(named), Ok(Some(own))) if own.broker() == named.broker() => {
                Some(own)
            }
            (Production::Named(named), _) => Some(named.clone()),
        };

        self.replaced.lock().push(rules.clone());
        let url = match rules {
            Some(rules) => self.register(self.with_rules(rules, Arc::clone(&self.faults))),
            None if is_embedded => self.url.clone(),
            None => self.register(Arc::clone(&self.faults)),
        };
        let factory = configured.for_broker(&url);
        // In a test with `faults`, make each worker settle a message before it starts the next. The
        // worker then takes the same steps in every run.
        Ok(if self.run.is_recording {
            factory.waiting_for_acks()
        } else {
            factory
        })
    }
}
