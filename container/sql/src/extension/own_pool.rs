//! Makes a pool that the application has built itself into a data source.

use std::net::Ipv6Addr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use corriere_container::application::ApplicationBuilder;
use corriere_container::beans::{Bean, BeanInstance};
use corriere_container::extension::DataSourcePlan;
use corriere_container::internal::ApplicationBuilderInternals;
use corriere_database::{Dialect, SqlError};
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions, Executor, PgPool};

use crate::database::Database;
use crate::database::failover::{Failover, read_only_query};

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long the pool's connections keep being checked after a suspected failover. A busy connection
/// can only be checked once it has become idle.
const SWEEP_DURATION: Duration = Duration::from_secs(60);

/// Lets an [`ApplicationBuilder`] use an existing `PgPool` as a data source.
///
/// This trait is in the prelude.
pub trait UsePgPool {
    /// Defines a data source called `name` for the database that `pool` connects to.
    ///
    /// `Bean<PgPool>` and `Inbox<Postgres>` then use `pool`. For everything else, Corriere opens
    /// its own connections. These connections use the pool's connect options, but do not run the
    /// pool's callbacks.
    ///
    /// To rotate a password, call `set_connect_options` on the pool. Corriere's own connections
    /// pick up the new options too. TLS certificates and keys must be given as files.
    #[must_use]
    fn data_source(self, name: &str, pool: PgPool) -> Self;
}

impl UsePgPool for ApplicationBuilder {
    fn data_source(self, name: &str, pool: PgPool) -> Self {
        self.set(
            format!("data_sources.'{name}'.url"),
            url(&pool.connect_options()),
        )
        .extension_argument(OwnPool {
            name: name.to_owned(),
            pool,
        })
    }
}

#[derive(Clone, Debug)]
pub(super) struct OwnPool {
    name: String,
    pub(super) pool: PgPool,
}

impl OwnPool {
    pub(super) fn of(plan: &DataSourcePlan<'_>) -> Option<Self> {
        plan.arguments
            .all::<Self>()
            .find(|own| own.name == plan.name)
            .cloned()
    }

    /// Adds the pool to the data source's bean. Fails if a callback has given the pool a role that
    /// cannot use Corriere's tables.
    pub(super) async fn add_to(
        self,
        bean: BeanInstance,
        database: &Database,
    ) -> Result<BeanInstance, SqlError> {
        let source = database.source();
        let select = source
            .namespace()
            .sql("SELECT 1 FROM corriere_inbox WHERE false");
        self.pool
            .execute(select)
            .await
            .map_err(source.error("use the given pool for the inbox in"))?;

        tokio::spawn(sweep(
            self.pool.clone(),
            Arc::downgrade(database.failover()),
        ));
        database.watch_pool(&self.pool);
        database.handover().turn_off();
        Ok(bean.and(Bean::new(self.pool)))
    }
}

/// Closes the pool's connections to a former primary. [`Failover::guard`] normally does this, but
/// it cannot add its hooks to a pool that the application has already built.
async fn sweep(pool: PgPool, failover: Weak<Failover>) {
    let Some(query) = read_only_query(Dialect::Postgres) else {
        return;
    };
    while let Some(is_calm) = failover
        .upgrade()
        .map(|failover| failover.trusts(SWEEP_DURATION))
    {
        for _ in 0..if is_calm { 0 } else { pool.num_idle() } {
            let Some(mut connection) = pool.try_acquire() else {
                break;
            };
            let answer =
                tokio::time::timeout(SWEEP_INTERVAL, connection.fetch_optional(query)).await;
            if !matches!(answer, Ok(Ok(None))) {
                drop(connection.detach());
            }
        }
        tokio::time::sleep(SWEEP_INTERVAL).await;
    }
}

/// Returns a URL for `options`.
///
/// The URL that the driver builds needs corrections, because it lacks the session options and
/// misspells certificate paths.
pub(super) fn url(options: &PgConnectOptions) -> String {
    // The driver panics if the host is a directory of sockets, or an IPv6 address without brackets.
    let host = options.get_host();
    let mut url = if options.get_socket().is_none() && host.starts_with('/') {
        options.clone().socket(host).to_url_lossy()
    } else if host.parse::<Ipv6Addr>().is_ok() {
        options.clone().host(&format!("[{host}]")).to_url_lossy()
    } else {
        options.to_url_lossy()
    };

    let pairs: Vec<_> = url.query_pairs().into_owned().collect();
    let mut query = url.query_pairs_mut();
    query.clear();
    for (name, value) in &pairs {
        query.append_pair(name, value.trim_start_matches("file: "));
    }
    for (name, value) in [
        ("options", options.get_options()),
        ("application_name", options.get_application_name()),
    ] {
        if let Some(value) = value {
            query.append_pair(name, value);
        }
    }
    drop(query);

    url.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_keeps_the_session_options_and_the_certificate() {
        let options = PgConnectOptions::new()
            .host("db")
            .options([("search_path", "shop")]);
        let url = url(&options.ssl_root_cert("/etc/ca.pem"));
        assert!(url.contains("sslrootcert=%2Fetc%2Fca.pem"), "{url}");
        assert_eq!(
            url.parse::<PgConnectOptions>().unwrap().get_options(),
            Some("-c search_path=shop")
        );
    }

    #[test]
    fn host_can_be_a_directory_of_sockets_or_an_ipv6_address() {
        let reparsed = |host| {
            url(&PgConnectOptions::new().host(host))
                .parse::<PgConnectOptions>()
                .unwrap()
        };
        assert_eq!(
            reparsed("/run/postgresql").get_socket(),
            Some(&"/run/postgresql".into())
        );
        assert!(reparsed("::1").get_host().contains("::1"));
    }

    #[test]
    fn certificate_that_is_not_in_a_file_is_refused_by_name() {
        let options = PgConnectOptions::new().host("db");
        let url = url(&options.ssl_root_cert_from_pem("-----BEGIN CERTIFICATE-----".into()));
        let error = corriere_database::DataSource::from_url(&url)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`sslrootcert` must be the path of a file"),
            "{error}"
        );
    }
}
