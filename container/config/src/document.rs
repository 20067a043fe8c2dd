//! The raw configuration: parsed files plus overrides from the environment and from code.

use std::collections::HashMap;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use config::{Map, Value, ValueKind};
use easy_ext::ext;

use super::diagnostics::{ConfigError, ConfigErrors, origin, secret};
use super::reader::ConfigReader;
use super::source::file::{self, ConfigFile};
use super::source::{environment, placeholder};
use super::tables::external;
use super::{Configuration, EffectiveConfig, ListenerDefaults, key_path, named_policy};
use crate::config_value::ConfigValue;
use crate::internal::LocationInternals;

/// A raw configuration that has not been validated yet.
///
/// Values come from these sources, in order of increasing precedence: the main file, the profile
/// files, `CORRIERE__TABLE__KEY` environment variables, and calls to [`Document::set`]. The `Debug`
/// output omits the values, because they may be secret.
#[derive(Clone, Default)]
pub struct Document {
    /// The main file, followed by the profile files.
    files: Vec<ConfigFile>,
    /// Base directory for `${file:PATH}` placeholders.
    directory: PathBuf,
    /// The main file, if the document was loaded from one. Only such a document can have profile
    /// files.
    path: Option<PathBuf>,
    /// The path of the default configuration file, if that file was looked for and does not exist.
    missing_file: Option<PathBuf>,
    environment: HashMap<String, String>,
    /// The values that extensions supply. Every other source takes precedence.
    defaults: Map<String, Value>,
    overrides: Vec<(String, Value)>,
    listeners: Vec<ListenerDefaults>,
    /// The names of the `[beans.NAME]` tables that are neither validated nor returned.
    omitted_beans: Vec<String>,
}

impl Document {
    /// Creates an empty configuration with no environment variables.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Loads a TOML file, the process environment and the profiles listed in `CORRIERE_PROFILE`. A
    /// relative path is resolved against the current directory.
    ///
    /// For example, with `CORRIERE_PROFILE=prod,eu`, loading `config.toml` also loads
    /// `config.prod.toml` and `config.eu.toml`.
    ///
    /// # Errors
    /// - [`ConfigError::Unreadable`], [`ConfigError::NotUtf8`] or [`ConfigError::Syntax`] if a file
    ///   cannot be read or parsed.
    /// - [`ConfigError::MissingProfile`] or [`ConfigError::ProfileName`] if a profile has no file
    ///   or an invalid name.
    /// - [`ConfigError::Multiple`] if there are several errors.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        Self::from_file_in(path, process_environment())
    }

    /// Loads the process environment and, if it exists, the configuration file.
    ///
    /// The environment variable `CORRIERE_CONFIG` names the file. The default is `config.toml` in
    /// the current directory.
    ///
    /// # Errors
    /// See [`Document::from_file`]. A missing file is an error only if `CORRIERE_CONFIG` names it.
    pub fn from_env() -> Result<Self, ConfigError> {
        const DEFAULT_FILE: &str = "config.toml";
        match std::env::var_os(environment::CONFIG).filter(|path| !path.is_empty()) {
            Some(path) => Self::from_file(path),
            // Treat a broken link or a denied access as an error, not as the absence of a
            // configuration.
            None if std::fs::symlink_metadata(DEFAULT_FILE)
                .is_err_and(|error| error.kind() == ErrorKind::NotFound) =>
            {
                let path =
                    std::path::absolute(DEFAULT_FILE).unwrap_or_else(|_| DEFAULT_FILE.into());
                Ok(Self {
                    missing_file: Some(path),
                    ..Self::new()
                }
                .with_environment(process_environment()))
            }
            None => Self::from_file(DEFAULT_FILE),
        }
    }

    /// Like [`Document::from_file`], but uses the given variables instead of the process
    /// environment.
    ///
    /// # Errors
    /// See [`Document::from_file`].
    pub fn from_file_in<I, K, V>(
        path: impl AsRef<Path>,
        environment: I,
    ) -> Result<Self, ConfigError>
    where
        I: IntoIterator<Item = (K, V)>,
        K: Into<String>,
        V: Into<String>,
    {
        let path = path.as_ref();
        let environment = environment
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        let files = file::read_all(path, &environment)?;
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        let path = Some(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
        Ok(Self {
            files,
            directory,
            path,
            environment,
            ..Self::default()
        })
    }

    /// Parses a TOML string. Environment variables and profiles are not applied. `file` is the file
    /// name to show in error messages.
    ///
    /// # Errors
    /// Returns [`ConfigError::Syntax`] if `text` is not valid TOML.
    pub fn from_text(file: &str, text: &str) -> Result<Self, ConfigError> {
        Ok(Self {
            files: vec![ConfigFile::from_text(0, file, text)?],
            ..Self::default()
        })
    }

    /// Sets the environment variables that the configuration reads, replacing any that were set
    /// before.
    #[must_use]
    pub fn with_environment<I, K, V>(mut self, environment: I) -> Self
    where
        I: IntoIterator<Item = (K, V)>,
        K: Into<String>,
        V: Into<String>,
    {
        self.environment = environment
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()))
            .collect();
        self
    }

    /// Sets a key, overriding the files and the environment.
    ///
    /// `key` is a dotted path such as `templates.order_template.receive_timeout`. Quote segments
    /// that contain special characters: `templates."order.template".receive_timeout`. The key is
    /// validated when the application starts.
    pub fn set(&mut self, key: impl Into<String>, value: impl Into<ConfigValue>) {
        self.overrides.push((
            key.into(),
            Value::new(Some(&origin::code()), value.into().0),
        ));
    }

    /// Returns whether the key at `path`, such as `["broker", "listen"]`, is set explicitly by a
    /// file, an environment variable or [`Document::set`].
    #[must_use]
    pub fn contains(&self, path: &[&str]) -> bool {
        let tree = Value::from(self.values());
        path.iter()
            .try_fold(tree, |value, name| {
                value.into_table().ok()?.swap_remove(*name)
            })
            .is_some()
    }

    /// Validates the document and returns the effective configuration for display. `listeners`
    /// holds the ids that are valid in `[listeners.ID]`.
    ///
    /// # Errors
    /// Returns all errors, combined into [`ConfigError::Multiple`] if there are several.
    pub fn list(&self, listeners: &[&str]) -> Result<EffectiveConfig, ConfigError> {
        let list = |reader: &ConfigReader<'_>, configuration: &Configuration| {
            let preset = configuration
                .local_provider
                .as_ref()
                .and_then(|provider| provider.preset);
            let files = self
                .files
                .iter()
                .map(|file| file.named.name.clone())
                .collect();
            let mut listing = EffectiveConfig::new(files, reader, preset);
            for table in external::tables() {
                (table.list)(configuration, &mut listing);
            }
            listing
        };

        let (_, listing, problems) = self.read_with(listeners, list);
        problems.into_result(listing)
    }

    /// Returns the document's values without validating them. Validation is most of the cost of
    /// reading a document.
    fn values(&self) -> Map<String, Value> {
        let (mut tree, _) = self.merge_sources(&[]);
        placeholder::expand(&mut tree, &self.environment, &self.directory);
        tree
    }

    /// Merges the values of all sources, without expanding their placeholders.
    fn merge_sources(&self, listeners: &[&str]) -> (Map<String, Value>, ConfigErrors) {
        let mut problems = ConfigErrors::default();
        let mut tree = self.defaults.clone();
        for file in &self.files {
            let mut values = file.tree.clone();
            named_policy::expand(&mut values);
            merge(&mut tree, &values);
        }

        if environment::profiles(&self.environment).is_some() && self.path.is_none() {
            problems.push(ConfigError::ProfileWithoutFile);
        }

        let mut overrides = Vec::new();
        for (key, value) in &self.overrides {
            match key_path::parse(key) {
                Some(path) => overrides.push((path, value)),
                None => problems.push(ConfigError::KeyPath { key: key.clone() }),
            }
        }

        // An environment variable may refer to a table that is defined only in code, so look up
        // names in a copy of the tree that already includes the values set in code.
        let mut named = tree.clone();
        put_all(&mut named, &overrides);
        environment::overlay(
            &mut tree,
            &named,
            &self.environment,
            listeners,
            &mut problems,
        );
        put_all(&mut tree, &overrides);

        for listener in &self.listeners {
            listener.apply_to(&mut tree);
        }

        (tree, problems)
    }

    fn read_with<T>(
        &self,
        listeners: &[&str],
        then: impl FnOnce(&ConfigReader<'_>, &Configuration) -> T,
    ) -> (Configuration, T, ConfigErrors) {
        let (mut tree, problems) = self.merge_sources(listeners);

        // Continue past unresolved placeholders, so that one pass reports all errors.
        let mut unresolved = placeholder::expand(&mut tree, &self.environment, &self.directory);
        if let Some(ValueKind::Table(beans)) = tree.get_mut("beans").map(|value| &mut value.kind) {
            beans.retain(|name, _| !self.omitted_beans.contains(name));
            unresolved.retain(|(path, _)| {
                !matches!(path.as_slice(), [table, name, ..] if table == "beans" && self.omitted_beans.contains(name))
            });
        }

        let keys = unresolved.iter().map(|(path, _)| path.clone()).collect();
        let reader = ConfigReader::new(&tree, &self.files, &self.environment, keys, problems);
        for (path, error) in unresolved {
            let location = |path: &[String]| {
                let path: Vec<&str> = path.iter().map(String::as_str).collect();
                reader.location(&path)
            };
            reader.report(ConfigError::Placeholder {
                location: location(&path).narrow_to(&error.placeholder),
                definition: error.undefined.as_deref().map(location),
                placeholder: secret::mask_default(&path, error.placeholder),
                reason: error.reason,
            });
        }

        reader.check_keys();
        let configuration = Configuration::read(&reader.root());
        let output = then(&reader, &configuration);
        (configuration, output, reader.into_problems())
    }
}

/// The methods of [`Document`] that only Corriere's own crates call.
#[ext(DocumentInternals)]
pub impl Document
where
    Self: Sized,
{
    /// Returns the document with the current contents of its files, or `None` if they have not
    /// changed.
    fn reread(&self) -> Result<Option<Self>, ConfigError> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        let files = file::read_all(path, &self.environment)?;
        if files
            .iter()
            .map(|it| &it.named.source)
            .eq(self.files.iter().map(|it| &it.named.source))
        {
            return Ok(None);
        }
        Ok(Some(Self {
            files,
            ..self.clone()
        }))
    }

    /// Adds the keys that were given to `other` with [`Document::set`].
    fn with_overrides_of(mut self, other: &Self) -> Self {
        self.overrides.extend_from_slice(&other.overrides);
        self
    }

    /// Sets a default for the key at `path`. A value from a file, the environment or
    /// [`Document::set`] takes precedence.
    fn set_default(&mut self, path: &[&str], value: &str) {
        key_path::put(
            &mut self.defaults,
            path,
            Value::new(Some(&origin::code()), value),
        );
    }

    /// Returns a warning for each environment variable that looks like a setting but is ignored.
    fn ignored_variables(&self, listeners: &[&str]) -> Vec<String> {
        environment::ignored_variables(
            &self.merge_sources(listeners).0,
            &self.environment,
            listeners,
        )
    }

    /// Returns the value of `CORRIERE_PROFILE`, unless it is empty.
    fn profiles(&self) -> Option<&str> {
        environment::profiles(&self.environment).map(|(_, names)| names)
    }

    /// Returns the absolute path of the main file, if the document was loaded from one.
    fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Returns the absolute path of `config.toml`, if [`Document::from_env`] did not find it.
    fn missing_file(&self) -> Option<&Path> {
        self.missing_file.as_deref()
    }

    /// Returns the environment variable `name`, if the document reads the environment.
    fn variable(&self, name: &str) -> Option<&str> {
        self.environment.get(name).map(String::as_str)
    }

    /// Returns the path of `key` in each table named `[table.NAME]`, in the syntax of
    /// [`Document::set`].
    fn key_in_each(&self, table: &str, key: &str) -> Vec<String> {
        let tables = self.values().swap_remove(table);
        let Some(Ok(tables)) = tables.map(Value::into_table) else {
            return Vec::new();
        };
        tables
            .keys()
            .map(|name| key_path::format(&[table, name, key]))
            .collect()
    }

    /// Returns the path and the text of `key` in each table named `[table.NAME]` that has it.
    fn text_in_each(&self, table: &str, key: &str) -> Vec<(String, String)> {
        let tables = self.values().swap_remove(table);
        let Some(Ok(tables)) = tables.map(Value::into_table) else {
            return Vec::new();
        };
        let text = |entry: Value| {
            entry
                .into_table()
                .ok()?
                .swap_remove(key)?
                .into_string()
                .ok()
        };
        let with_path = |(name, entry): (String, Value)| {
            Some((key_path::format(&[table, &name, key]), text(entry)?))
        };
        tables.into_iter().filter_map(with_path).collect()
    }

    /// Returns a copy of the document that also contains the settings of the given listener
    /// definitions.
    fn with_listeners(&self, listeners: impl IntoIterator<Item: Into<ListenerDefaults>>) -> Self {
        Self {
            listeners: listeners.into_iter().map(Into::into).collect(),
            ..self.clone()
        }
    }

    /// Leaves out the `[beans.NAME]` tables with these names, so that their placeholders need no
    /// values.
    fn omit_beans(&mut self, names: Vec<String>) {
        self.omitted_beans = names;
    }

    /// Validates the document and returns the typed configuration. `listeners` holds the ids that
    /// are valid in `[listeners.ID]`.
    ///
    /// # Errors
    /// Returns all errors, combined into [`ConfigError::Multiple`] if there are several.
    fn read(&self, listeners: &[&str]) -> Result<Configuration, ConfigError> {
        let (configuration, problems) = self.read_partial(listeners);
        problems.into_result(configuration)
    }

    /// Like [`Document::read`], but returns the valid parts together with the errors.
    fn read_partial(&self, listeners: &[&str]) -> (Configuration, ConfigErrors) {
        let (configuration, (), problems) = self.read_with(listeners, |_, _| ());
        (configuration, problems)
    }

    /// Returns whether `CORRIERE_CHECK` requests validation instead of startup.
    ///
    /// # Errors
    /// Returns [`ConfigError::Value`] if the variable is not a boolean.
    fn is_check_requested(&self) -> Result<bool, ConfigError> {
        environment::is_check_requested(&self.environment)
    }
}

impl fmt::Debug for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut keys = Vec::new();
        for file in &self.files {
            collect_keys(&file.tree, &mut Vec::new(), &mut keys);
        }
        keys.dedup();

        let mut variables: Vec<_> = self.environment.keys().collect();
        variables.sort_unstable();
        let set: Vec<_> = self.overrides.iter().map(|(key, _)| key).collect();

        f.debug_struct("Document")
            .field(
                "files",
                &self
                    .files
                    .iter()
                    .map(|file| &file.named.name)
                    .collect::<Vec<_>>(),
            )
            .field("keys", &keys)
            .field("environment", &variables)
            .field("set", &set)
            .finish()
    }
}

/// Returns the process's environment variables. Skips variables that are not valid Unicode, because
/// they cannot be configuration settings.
fn process_environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

fn collect_keys<'a>(
    table: &'a Map<String, Value>,
    path: &mut Vec<&'a str>,
    keys: &mut Vec<String>,
) {
    for (name, value) in table {
        path.push(name);
        match &value.kind {
            ValueKind::Table(inner) => collect_keys(inner, path, keys),
            _ => keys.push(key_path::format(path)),
        }
        path.pop();
    }
}

/// Merges `later` into `tree` recursively, overriding existing values.
fn merge(tree: &mut Map<String, Value>, later: &Map<String, Value>) {
    for (name, value) in later {
        match (tree.get_mut(name).map(|value| &mut value.kind), &value.kind) {
            (Some(ValueKind::Table(existing)), ValueKind::Table(later)) => merge(existing, later),
            _ => {
                tree.insert(name.clone(), value.clone());
            }
        }
    }
}

fn put_all(tree: &mut Map<String, Value>, overrides: &[(Vec<String>, &Value)]) {
    for (path, value) in overrides {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        key_path::put(tree, &path, (*value).clone());
        named_policy::expand(tree);
    }
}
