//! Integrates the converter into an application: registers its type name, starts it, and reports
//! its health.

use std::sync::{Arc, Weak};

use async_trait::async_trait;
use corriere_container::application::{Application, Error};
use corriere_container::beans::{
    Bean, BeanBuildError, BeanConstructor, BeanInstance, BeanSettings,
};
use corriere_container::extension::{
    Extension, ExternalConverter, RunningExtension, Startup, StartupPhase,
};
use corriere_container::internal::{
    BeanInternals, BeansInternals, ComponentHealthInternals, HealthInternals,
};
use corriere_container::observability::{
    ComponentHealth, HealthIndicator, HealthProbe, HealthStatus,
};
use corriere_templates::MessageConverter;
use corriere_templates::converter::avro::AvroConverter;

use crate::cache::Cache;
use crate::client::Client;
use crate::converter::RegistryConverter;
use crate::settings::{Settings, TlsSettings, invalid};
use crate::writers::Writers;

const TYPE_NAME: &str = "schema_registry";

inventory::submit!(ExternalConverter {
    name: TYPE_NAME,
    prepare
});
inventory::submit!(&SchemaRegistry as &dyn Extension);

fn prepare(keys: BeanSettings, is_test: bool) -> Result<BeanConstructor, BeanBuildError> {
    let mut settings = Settings::read(keys)?;
    if is_test {
        // A test ignores the TLS settings, because a developer's machine does not have the files
        // that production uses.
        settings.tls = TlsSettings::default();
    }
    let client = Client::new(&settings).map_err(|error| invalid(&["tls"], &error.to_string()))?;
    let writers = Writers::load(&settings)?;
    Ok(Box::new(move |_beans| {
        Box::pin(construct(Arc::new(client), Arc::new(writers), is_test))
    }))
}

async fn construct(
    client: Arc<Client>,
    writers: Arc<Writers>,
    is_test: bool,
) -> Result<BeanInstance, BeanBuildError> {
    if !is_test {
        writers
            .start(Arc::clone(&client))
            .await
            .map_err(|reason| BeanBuildError::Constructor(reason.into()))?;
    }

    let bean = Bean::new(RegistryConverter {
        cache: Arc::new(Cache::new(client)),
        writers,
        is_test,
    });
    let upcast = |registry: Arc<RegistryConverter>| -> Arc<dyn MessageConverter> {
        Arc::new(AvroConverter(registry))
    };
    Ok(BeanInstance::new(bean.clone())
        .and_interface::<_, dyn MessageConverter>(&bean, Some(upcast)))
}

#[derive(Debug)]
struct SchemaRegistry;

#[async_trait]
impl Extension for SchemaRegistry {
    fn phase(&self) -> StartupPhase {
        StartupPhase::Application
    }

    async fn start(
        &self,
        startup: &Startup<'_>,
    ) -> Result<Option<Box<dyn RunningExtension>>, Error> {
        let tables = &startup.configuration.message_converters;
        if !tables
            .values()
            .any(|table| table.converter_type.value == TYPE_NAME)
        {
            return Ok(None);
        }
        Ok(Some(Box::new(Self)))
    }
}

#[async_trait]
impl RunningExtension for SchemaRegistry {
    fn application_started(&self, application: &Application) {
        for (name, converter) in application.beans().all_named::<RegistryConverter>() {
            let component = format!("message_converters.{name}");
            let converter = Arc::downgrade(&converter.into_arc());
            application.health().add_indicator(Arc::new(RegistryHealth {
                component,
                converter,
            }));
        }
    }

    async fn stop(self: Box<Self>) {}
}

#[derive(Debug)]
struct RegistryHealth {
    component: String,
    /// The converter. The reference is weak, because the health checks outlive the beans.
    converter: Weak<RegistryConverter>,
}

impl HealthIndicator for RegistryHealth {
    fn check(&self, probe: HealthProbe<'_>, _is_running: bool) -> Vec<(String, ComponentHealth)> {
        let Some(converter) = self.converter.upgrade() else {
            return Vec::new();
        };
        // A restart would not end an outage, so liveness is never down.
        let health = match (probe, converter.writers.outage(), converter.cache.outage()) {
            (HealthProbe::Named(_), ..) => return Vec::new(),
            (HealthProbe::Readiness, Some(reason), _) => {
                ComponentHealth::new(HealthStatus::Down, reason)
            }
            (_, Some(reason), _) | (_, None, Some(reason)) => {
                ComponentHealth::new(HealthStatus::Degraded, reason)
            }
            (_, None, None) => ComponentHealth::UP,
        };
        vec![(self.component.clone(), health)]
    }
}
