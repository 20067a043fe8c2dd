//! Parses a provider's URL: an ordinary database URL, with the options `postgres.*`.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::ProviderError;
use corriere_database::{DEFAULT_SCHEMA, DataSource, Namespace};
use parking_lot::Mutex;
use sqlx::postgres::PgConnectOptions;
use sqlx::{AssertSqlSafe, ConnectOptions, SqlSafeStr, SqlStr};

use corriere_database::lease::renewal_interval;

pub(crate) const SCHEMES: [&str; 2] = ["postgres", "postgresql"];

const DEFAULT_LEASE: Duration = Duration::from_secs(10);

/// A cache of the parsed addresses. It is needed because a factory opens its provider for each
/// consumer, and parsing reads the password file of `libpq`.
static PARSED: Mutex<Vec<(String, Arc<Settings>)>> = Mutex::new(Vec::new());

pub(crate) struct Settings {
    /// The URL without its login and options.
    pub(crate) url: String,
    pub(crate) options: PgConnectOptions,
    source: DataSource,
    /// The name of the schema, which is also the name of the channel for notifications.
    pub(crate) schema: String,
    /// How long a connection keeps its claimed messages after the last renewal of its lease.
    pub(crate) lease: Duration,
    /// Whether to keep a session for `LISTEN`.
    pub(crate) listens: bool,
}

impl Settings {
    /// Returns the settings of the part of a URL after `postgres://`. Equal addresses get the same
    /// value.
    pub(crate) fn of(address: &str) -> Result<Arc<Self>, ProviderError> {
        let mut parsed = PARSED.lock();
        if let Some((_, settings)) = parsed.iter().find(|(known, _)| known == address) {
            return Ok(Arc::clone(settings));
        }
        let settings = Arc::new(Self::parse(address)?);
        parsed.push((address.to_owned(), Arc::clone(&settings)));
        Ok(settings)
    }

    fn parse(address: &str) -> Result<Self, ProviderError> {
        let (location, query) = address.split_once('?').unwrap_or((address, ""));
        let url = format!("postgres://{location}");
        let unusable = |reason| ProviderError::Unreachable {
            url: url.clone(),
            reason,
        };
        let source = DataSource::of_application(&format!("{url}?{query}"))
            .map_err(|error| unusable(error.to_string()))?;
        source.warn_about_options();
        let options = source
            .driver_url()
            .parse()
            .map_err(|error: sqlx::Error| unusable(error.to_string()))?;

        let mut settings = Self {
            url,
            options,
            source,
            schema: DEFAULT_SCHEMA.to_owned(),
            lease: DEFAULT_LEASE,
            listens: true,
        };

        for option in query.split('&').filter(|it| it.starts_with("postgres.")) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            settings
                .set(name, value)
                .map_err(|reason| ProviderError::InvalidOption {
                    url: settings.url.clone(),
                    option: name.to_owned(),
                    reason: reason.to_owned(),
                })?;
        }

        settings.options = for_queues(settings.options);
        Ok(settings)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        match name {
            "postgres.schema" if value.is_empty() => return Err("expected the name of a schema"),
            "postgres.schema" => value.clone_into(&mut self.schema),
            "postgres.lease" => match value.parse() {
                Ok(millis @ 1_000..=3_600_000) => self.lease = Duration::from_millis(millis),
                _ => return Err("expected milliseconds from 1000 to 3600000"),
            },
            "postgres.listen" => {
                self.listens = value.parse().map_err(|_| "expected `true` or `false`")?;
            }
            _ => return Err("expected `postgres.schema`, `postgres.lease` or `postgres.listen`"),
        }
        Ok(())
    }

    /// Returns the time between two renewals of the lease, and between two polls.
    pub(crate) fn poll_interval(&self) -> Duration {
        renewal_interval(self.lease)
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        self.source.namespace()
    }

    /// Returns `statement` for the chosen schema.
    pub(crate) fn sql(&self, statement: &'static str) -> SqlStr {
        AssertSqlSafe(self.namespace().name_schema(statement)).into_sql_str()
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leave out the connect options, because their `Debug` output includes the password.
        f.debug_struct("Settings")
            .field("url", &self.url)
            .field("schema", &self.schema)
            .finish_non_exhaustive()
    }
}

/// Adapts the application's options to the provider's connections.
pub(crate) fn for_queues(options: PgConnectOptions) -> PgConnectOptions {
    let name = options
        .get_application_name()
        .unwrap_or("corriere")
        .to_owned();
    // A pooler may refuse `extra_float_digits`, and the queues have no floats.
    options
        .application_name(&name)
        .extra_float_digits(None)
        .disable_statement_logging()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_options_are_separated_from_those_of_the_driver() {
        let settings = Settings::parse(
            "db:6432/shop?user=a&postgres.schema=jobs&sslmode=require&postgres.lease=2000",
        );
        let settings = settings.unwrap();
        assert_eq!(
            (settings.url.as_str(), settings.options.get_username()),
            ("postgres://db:6432/shop", "a")
        );
        assert_eq!(settings.poll_interval(), Duration::from_millis(400));
        assert_eq!(
            settings.sql("SELECT corriere.f('corriere')").as_str(),
            "SELECT \"jobs\".f('jobs')"
        );
    }

    #[test]
    fn invalid_option_is_refused_without_quoting_the_password() {
        for option in [
            "postgres.schema=a\"b",
            "postgres.schema=",
            "postgres.lease=5",
            "postgres.other=1",
            "secret",
        ] {
            let error = Settings::parse(&format!("db/shop?password=secret&{option}"))
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("postgres://db/shop") && !error.contains("secret"),
                "{error}"
            );
        }
    }
}
