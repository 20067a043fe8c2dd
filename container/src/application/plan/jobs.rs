//! Validates the listeners that are recurring jobs.

use corriere_config::internal::ConfigErrorInternals;
use corriere_core::Destination;

use super::factories::{NamedFactory, vm_name};
use super::{Planner, in_definition};
use crate::config::{ConfigError, ListenerConfig};
use crate::job::{JobSettings, Recurrence, time_zone};
use crate::listener::{AckMode, Handler, ListenerDef};

/// Returns the queue for a job that does not specify a queue.
///
/// Two services on one broker may both have a job called `cleanup`. Including the crate's name
/// keeps them from consuming each other's messages.
pub(super) fn default_queue(listener: &ListenerDef) -> String {
    match listener.handler {
        Handler::Function(_) => {
            let crate_name = listener.module.split("::").next().unwrap_or_default();
            format!("queue://jobs.{crate_name}.{}", listener.id)
        }
        Handler::Closure(_) => format!("queue://jobs.{}", listener.id),
    }
}

impl Planner<'_> {
    /// Resolves the listener's job settings.
    ///
    /// Returns `Some(None)` if the listener is not a job. If a setting is invalid, reports it and
    /// returns `None`.
    pub(super) fn job(
        &mut self,
        listener: &ListenerDef,
        table: &ListenerConfig,
        queue: &Destination,
        factory: &NamedFactory,
    ) -> Option<Option<JobSettings>> {
        if !table.is_job() {
            for key in ["zone", "allow_overlap", "data_source"] {
                if let Some(location) = table.explicit.get(key) {
                    self.reject_option(location, "set", "a job, which has `cron` or `every`");
                }
            }
            return Some(None);
        }
        if let Some((found, expected)) = conflict(listener, table, queue) {
            self.reject_option(&table.location, found, expected);
            return None;
        }

        let recurrence = self.recurrence(table);
        let data_source = self.job_data_source(listener, table, factory);
        let allow_overlap = table.allow_overlap.unwrap_or(false);
        Some(Some(JobSettings {
            recurrence: recurrence?,
            allow_overlap,
            data_source: data_source?,
        }))
    }

    fn recurrence(&mut self, table: &ListenerConfig) -> Option<Recurrence> {
        let Some(cron) = &table.cron else {
            return table.every.map(Recurrence::Every);
        };

        let zone = match &table.zone {
            Some(name) => time_zone(&name.value)
                .inspect_err(|error| {
                    self.reject(
                        name,
                        &format!("a time zone such as \"Europe/Rome\" ({error})"),
                    );
                })
                .ok()?,
            None => jiff::tz::TimeZone::UTC,
        };

        Recurrence::cron(&cron.value, zone, self.inputs.clock.now())
            .inspect_err(|error| {
                self.reject(
                    cron,
                    &format!("a cron expression such as \"0 3 * * *\" ({error})"),
                );
            })
            .ok()
    }

    /// Returns the name of the data source that stores the job's progress, or `Some(None)` if the
    /// embedded broker stores the progress.
    fn job_data_source(
        &mut self,
        listener: &ListenerDef,
        table: &ListenerConfig,
        factory: &NamedFactory,
    ) -> Option<Option<String>> {
        let mut usable = Vec::new();
        for (name, source) in self.configuration.data_sources.iter() {
            if source
                .connection_factory
                .as_ref()
                .is_none_or(|named| named.value == factory.name)
            {
                usable.push(name.to_owned());
            }
        }

        let expected = match (&table.data_source, usable.as_slice()) {
            (Some(named), _) if usable.contains(&named.value) => {
                return Some(Some(named.value.clone()));
            }
            (Some(named), _) => {
                self.reject(
                    named,
                    &format!(
                        "a data source with the connection factory `{}`",
                        factory.name
                    ),
                );
                return None;
            }
            (None, [only]) => return Some(Some(only.clone())),
            (None, []) if vm_name(factory.factory.url()).is_some() => return Some(None),
            (None, []) => format!(
                "a `[data_sources.NAME]` table with the connection factory `{}`, because a job on a remote broker \
                 needs a database in which its instances agree who runs it",
                factory.name
            ),
            (None, _) => format!(
                "the data source that coordinates the job: `{}`",
                usable.join("` or `")
            ),
        };

        self.problems.push(ConfigError::missing(
            in_definition(listener, "data_source"),
            expected,
        ));
        None
    }
}

/// Returns the `found` and `expected` texts for a listener that cannot be a job.
fn conflict(
    listener: &ListenerDef,
    table: &ListenerConfig,
    queue: &Destination,
) -> Option<(&'static str, &'static str)> {
    if table.every.is_some() && (table.cron.is_some() || table.zone.is_some()) {
        Some((
            "a job with `every` and also `cron` or `zone`",
            "either `every`, or `cron` with an optional `zone`",
        ))
    } else if listener.batch
        || listener.saga.is_some()
        || !(listener.payload_types)().received.is_empty()
    {
        Some((
            "a job with a payload argument",
            "only arguments such as `Occurrence`, `Bean<T>` and `Inbox`",
        ))
    } else if listener.blocking {
        Some(("a job that is a plain `fn`", "an `async fn`"))
    } else if queue.is_topic() || !queue.is_physical() || table.selector.is_some() {
        Some((
            "a job with a topic, several queues or a selector",
            "one queue of its own",
        ))
    } else if table.settings.acknowledge == AckMode::Manual {
        Some(("a job with `ack = \"manual\"`", "another `ack` mode"))
    } else if table.explicit.get("redelivery").is_some()
        && table.settings.options.redelivery.non_blocking == Some(false)
    {
        Some((
            "a job with `redelivery.non_blocking = false`",
            "`true`, because a failed occurrence never delays the next one",
        ))
    } else {
        None
    }
}
