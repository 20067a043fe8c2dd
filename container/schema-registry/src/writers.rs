//! The schemas of the types that the application sends. They get their ids at startup, so no send
//! waits for the registry.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use corriere_container::beans::BeanBuildError;
use corriere_templates::ConversionError;
use corriere_templates::converter::avro::AvroSchema;
use parking_lot::Mutex;

use crate::client::{Client, Failure};
use crate::settings::{Settings, WriteSettings, invalid};

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Writers {
    by_type: BTreeMap<String, Writer>,
    registers: bool,
    /// Why some writer has no id yet.
    outage: Mutex<Option<String>>,
}

pub(crate) struct Writer {
    subject: String,
    pub(crate) file: Option<SchemaFile>,
    /// The id and the schema with which values are written.
    pub(crate) version: OnceLock<(i32, Arc<AvroSchema>)>,
}

pub(crate) struct SchemaFile {
    text: String,
    pub(crate) schema: Arc<AvroSchema>,
}

impl Writers {
    /// Reads the schema files.
    pub(crate) fn load(settings: &Settings) -> Result<Self, BeanBuildError> {
        let mut by_type = BTreeMap::new();
        for (name, WriteSettings { subject, schema }) in &settings.write {
            if subject.is_empty() {
                return Err(invalid(
                    &["write", name, "subject"],
                    "expected a name such as \"orders-value\"",
                ));
            }

            let mut writer = Writer {
                subject: subject.clone(),
                file: None,
                version: OnceLock::new(),
            };
            if let Some(path) = schema {
                let unusable = |problem: String| {
                    invalid(
                        &["write", name, "schema"],
                        &format!("`{}`: {problem}", path.display()),
                    )
                };
                let text = corriere_core::encoding::read_file(path)
                    .map_err(|error| unusable(error.to_string()))?;
                let schema = Arc::new(AvroSchema::parse(&text, &[]).map_err(unusable)?);
                writer.file = Some(SchemaFile { text, schema });
            }
            by_type.insert(name.clone(), writer);
        }

        Ok(Self {
            by_type,
            registers: settings.register.unwrap_or(true),
            outage: Mutex::default(),
        })
    }

    /// Gets the schema id of each writer from the registry.
    ///
    /// A service must be able to start before its registry does. If the registry is unreachable,
    /// the lookups therefore continue in the background.
    pub(crate) async fn start(self: &Arc<Self>, client: Arc<Client>) -> Result<(), String> {
        match self.resolve(&client).await {
            Ok(()) => Ok(()),
            Err(Failure::Denied(reason) | Failure::Refused(reason)) => Err(reason),
            Err(Failure::Unreachable(reason)) => {
                tracing::warn!(
                    reason,
                    "the converter's listeners and sends wait for the schema registry"
                );
                tokio::spawn(keep_trying(Arc::downgrade(self), client));
                Ok(())
            }
        }
    }

    /// Returns the writer for the serde name of a type.
    pub(crate) fn of_type(&self, name: Option<&str>) -> Result<&Writer, ConversionError> {
        match (name, self.by_type.first_key_value()) {
            (Some(name), _) => self.by_type.get(name).ok_or_else(|| {
                ConversionError::write(format!(
                    "it has no schema; add `write.{name} = {{ subject = \"TOPIC-value\" }}` to the converter's table"
                ))
            }),
            (None, Some((_, only))) if self.by_type.len() == 1 => Ok(only),
            (None, _) => Err(ConversionError::write(
                "serde gives it no name, so it needs a converter whose `write` table has exactly one entry",
            )),
        }
    }

    pub(crate) fn outage(&self) -> Option<String> {
        self.outage.lock().clone()
    }

    async fn resolve(&self, client: &Arc<Client>) -> Result<(), Failure> {
        for (name, writer) in &self.by_type {
            if writer.version.get().is_some() {
                continue;
            }

            let subject = writer.subject.clone();
            let registers = self.registers;
            let file = writer
                .file
                .as_ref()
                .map(|file| (file.text.clone(), Arc::clone(&file.schema)));
            let request = move |client: &Client| match file {
                Some((text, schema)) => Ok((client.id_of(&subject, &text, registers)?, schema)),
                None => client.latest(&subject),
            };

            match client.run(request).await {
                Ok(version) => _ = writer.version.set(version),
                Err(mut failure) => {
                    let (Failure::Unreachable(reason)
                    | Failure::Denied(reason)
                    | Failure::Refused(reason)) = &mut failure;
                    *reason = format!(
                        "`write.{name}` has no schema id for subject `{}`: {reason}",
                        writer.subject
                    );
                    *self.outage.lock() = Some(reason.clone());
                    return Err(failure);
                }
            }
        }

        *self.outage.lock() = None;
        Ok(())
    }
}

/// Retries the lookups until all writers have their ids, or the converter has been dropped.
async fn keep_trying(writers: Weak<Writers>, client: Arc<Client>) {
    loop {
        tokio::time::sleep(RETRY_DELAY).await;
        let Some(writers) = writers.upgrade() else {
            return;
        };
        let previous = writers.outage();
        let Err(failure) = writers.resolve(&client).await else {
            tracing::info!("the schema registry has answered");
            return;
        };

        let reason = failure.into_reason();
        if previous.as_ref() != Some(&reason) {
            tracing::warn!(
                reason,
                "the converter's listeners and sends wait for the schema registry"
            );
        }
    }
}
