//! Database URLs and connection pools.

use std::fmt;
use std::fs;
use std::future::poll_fn;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use sqlx::any::AnyConnectOptions;
use sqlx::pool::PoolOptions;
use sqlx::{AnyConnection, ConnectOptions, Connection, Database, Executor, Pool};

use crate::dialect::Dialect;
use crate::error::SqlError;
use crate::internal::DialectInternals;
use crate::named_ca;
use crate::namespace::Namespace;
use crate::rotation::Rotation;
use crate::url_options::adapt;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const SQLITE_BUSY: &str = "5";

/// The first statement on each connection to MySQL.
///
/// It turns autocommit on, because single statements would never commit on a server where
/// autocommit is off by default.
pub const MYSQL_SETUP: &str = "SET autocommit = 1";
/// The SQLite connection settings. WAL mode allows reads during a write, and `FULL` fsyncs every
/// commit. On macOS, a commit reaches the disk only with `fullfsync`.
const SQLITE_SETUP: &str = "PRAGMA busy_timeout = 30000; PRAGMA journal_mode = WAL; \
    PRAGMA synchronous = FULL; PRAGMA fullfsync = ON";

/// A validated database URL, from which connections and pools are created.
///
/// The `Display` and `Debug` output omits the credentials and the URL options.
#[derive(Clone)]
pub struct DataSource {
    options: AnyConnectOptions,
    dialect: Dialect,
    namespace: Namespace,
    /// A description of how the driver's options differ from the options in the given URL.
    changes: String,
    rotation: Arc<OnceLock<Weak<Rotation>>>,
    /// Whether SQLite pools suspend each caller once. See [`Self::suspending`].
    is_suspending: bool,
}

impl DataSource {
    /// Parses a `sqlx` URL, such as `postgres://user:password@host/shop` or `sqlite:data/shop.db`.
    /// Does not connect.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or if the Cargo feature for the database is not enabled.
    pub fn from_url(url: &str) -> Result<Self, SqlError> {
        const HINT: &str = "percent-encode special characters in the user name and password";

        let dialect = Dialect::from_url(url)?;
        if dialect == Dialect::Sqlite && has_slash_before_drive(url) {
            let reason = "put no slash before a drive letter, as in `sqlite:C:/data/shop.db`";
            return Err(SqlError::InvalidUrl(reason.to_owned()));
        }

        let mut options: AnyConnectOptions = url
            .parse()
            .map_err(|error| SqlError::InvalidUrl(format!("{error}; {HINT}")))?;
        let parsed = &mut options.database_url;
        let mut changes = String::new();

        if dialect == Dialect::Sqlite {
            if url.contains(":memory:")
                || url.contains("mode=memory")
                || sqlite_path(url).is_empty()
            {
                return Err(SqlError::InvalidUrl(
                    "SQLite needs a file, such as `sqlite:shop.db`".to_owned(),
                ));
            }
            if !parsed.query_pairs().any(|(name, _)| name == "mode") {
                parsed.query_pairs_mut().append_pair("mode", "rwc");
            }
        } else if let Some((name, _)) = parsed
            .query_pairs()
            .find(|(_, value)| value.contains("-----BEGIN"))
        {
            let reason = format!(
                "`{name}` must be the path of a file, not its contents as in the `_from_pem` options"
            );
            return Err(SqlError::InvalidUrl(reason));
        } else if [Some(parsed.path()), parsed.query(), parsed.fragment()]
            .iter()
            .flatten()
            .any(|part| part.contains('@'))
        {
            // An unescaped character has made the parser read a part of the password as the host or
            // the path. Refuse the URL, because the host and the path appear in error messages.
            return Err(SqlError::InvalidUrl(format!(
                "unexpected `@` after the host; {HINT}"
            )));
        } else {
            let adapted = adapt(dialect, &Vec::from_iter(parsed.query_pairs().into_owned()))?;
            parsed
                .query_pairs_mut()
                .clear()
                .extend_pairs(adapted.options);
            changes = adapted.changes.join("; ");
            named_ca::enforce(dialect, &mut options);
        }

        sqlx::any::install_default_drivers();
        // The statements of the message store are too long to log.
        let options = options.disable_statement_logging();
        Ok(Self {
            options,
            dialect,
            namespace: Namespace::of_connection(dialect),
            changes,
            rotation: Arc::default(),
            is_suspending: false,
        })
    }

    /// Like [`Self::from_url`], but for an application's database.
    ///
    /// On PostgreSQL, Corriere's tables are then placed in their own schema. The URL may also have
    /// `postgres.*` options, which the provider validates.
    pub fn of_application(url: &str) -> Result<Self, SqlError> {
        if Dialect::from_url(url)? != Dialect::Postgres {
            return Self::from_url(url);
        }

        let (location, query) = url.split_once('?').unwrap_or((url, ""));
        let (own, others): (Vec<_>, Vec<_>) =
            query.split('&').partition(|it| it.starts_with("postgres."));
        let namespace = match own
            .iter()
            .rev()
            .find_map(|option| option.strip_prefix("postgres.schema="))
        {
            Some(schema) => Namespace::postgres(schema)?,
            None => Namespace::default_for(Dialect::Postgres),
        };

        Ok(Self {
            namespace,
            ..Self::from_url(&format!("{location}?{}", others.join("&")))?
        })
    }

    /// Returns the namespace of Corriere's tables.
    #[must_use]
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns the URL for the driver, with its password.
    #[must_use]
    pub fn driver_url(&self) -> &str {
        self.options.database_url.as_str()
    }

    /// Warns about the URL options that are not passed to the driver. The warning is logged once
    /// for each database.
    pub fn warn_about_options(&self) {
        static WARNED: Mutex<Vec<String>> = Mutex::new(Vec::new());
        let mut warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
        let database = self.to_string();
        if !self.changes.is_empty() && !warned.contains(&database) {
            tracing::warn!(
                database,
                "the driver lacks options of the database URL: {}",
                self.changes
            );
            warned.push(database);
        }
    }

    /// Returns a handle for rotating the credentials.
    ///
    /// The handle affects the connections and pools that this data source or its clones open from
    /// now on. Call this method only once.
    #[must_use]
    pub fn begin_rotation(&self) -> Arc<Rotation> {
        let rotation = Arc::new(Rotation::new(self.options.clone()));
        self.rotation.get_or_init(|| Arc::downgrade(&rotation));
        rotation
    }

    fn rotation(&self) -> Option<Arc<Rotation>> {
        self.rotation.get()?.upgrade()
    }

    /// Returns the kind of database.
    #[must_use]
    pub fn dialect(&self) -> Dialect {
        self.dialect
    }

    /// Opens a connection that belongs to no pool. Creates a missing SQLite file and its directory.
    pub async fn connect(&self) -> Result<AnyConnection, SqlError> {
        self.open().await.map_err(self.error("connect to"))
    }

    /// Like [`Self::connect`], but uses the isolation level `READ COMMITTED` on PostgreSQL.
    ///
    /// Each statement then gets a new snapshot, even if the role has a different default level.
    pub async fn connect_read_committed(&self) -> sqlx::Result<AnyConnection> {
        let mut connection = self.open().await?;
        let is_stricter =
            "SELECT 1 WHERE current_setting('transaction_isolation') <> 'read committed'";
        if self.dialect != Dialect::Postgres
            || connection.fetch_optional(is_stricter).await?.is_none()
        {
            return Ok(connection);
        }

        _ = connection.close().await;
        // Use a connection option, because a `SET` would also affect the other clients of a pooler.
        // A pooler may refuse the option. In that case, the connection keeps the stricter level,
        // and conflicts are retried.
        let mut options = self.current_options();
        options
            .database_url
            .query_pairs_mut()
            .append_pair("options[default_transaction_isolation]", "read committed");

        match options.connect().await {
            Err(sqlx::Error::Database(_)) => self.open().await,
            result => result,
        }
    }

    fn current_options(&self) -> AnyConnectOptions {
        self.rotation()
            .map_or_else(|| self.options.clone(), |rotation| rotation.options())
    }

    async fn open(&self) -> sqlx::Result<AnyConnection> {
        self.warn_about_options();

        let connect = async {
            if self.dialect != Dialect::Sqlite {
                let mut connection = self.current_options().connect().await?;
                if self.dialect == Dialect::MySql {
                    connection.execute(MYSQL_SETUP).await?;
                }
                return Ok(connection);
            }

            if let Some(directory) = self.sqlite_file().parent() {
                let mut builder = fs::DirBuilder::new();
                #[cfg(unix)]
                std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
                builder.recursive(true).create(directory)?;
            }

            let mut connection = self.options.connect().await?;
            self.protect_new_file();

            loop {
                match connection.execute(SQLITE_SETUP).await {
                    // SQLite ignores the busy timeout when two connections switch a new file to
                    // write-ahead logging.
                    Err(sqlx::Error::Database(error))
                        if error.code().as_deref() == Some(SQLITE_BUSY) =>
                    {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                    result => return result.map(|_| connection),
                }
            }
        };

        let result = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
        result.unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()))
    }

    /// Opens a connection to a server with the driver `DB`. The connection uses the same
    /// credentials as the pools currently do.
    pub async fn connect_with<DB: Database>(&self) -> sqlx::Result<DB::Connection> {
        DB::Connection::connect(self.current_options().database_url.as_str()).await
    }

    /// Makes a SQLite file that the driver has just created accessible only to the file's owner.
    ///
    /// Call this method before the first statement, because SQLite gives the write-ahead log the
    /// same permissions as the database file.
    fn protect_new_file(&self) {
        #[cfg(unix)]
        if let Some(path) = self.sqlite_files().first()
            && fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() == 0)
            && let Err(error) =
                fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600))
        {
            tracing::warn!(database = %self, %error, "cannot make the new database file private");
        }
    }

    /// Returns the path in a SQLite URL, decoded as the driver decodes it.
    pub fn sqlite_file(&self) -> PathBuf {
        let encoded = sqlite_path(self.options.database_url.as_str());
        percent_decode_str(encoded)
            .decode_utf8_lossy()
            .into_owned()
            .into()
    }

    /// Returns the paths of an open SQLite database, its write-ahead log and that log's index.
    /// Returns no paths for a database server.
    pub fn sqlite_files(&self) -> Vec<PathBuf> {
        if self.dialect != Dialect::Sqlite {
            return Vec::new();
        }

        let path = self.sqlite_file();
        let (Ok(database), Ok(resolved)) = (std::path::absolute(&path), fs::canonicalize(&path))
        else {
            return Vec::new();
        };
        // SQLite puts the other files next to the target of a symbolic link.
        let sibling = |suffix| PathBuf::from(format!("{}{suffix}", resolved.display()));
        vec![database, sibling("-wal"), sibling("-shm")]
    }

    /// Returns a data source whose SQLite pools suspend each caller once.
    ///
    /// The test kit simulates crashes at the points where a handler suspends. Unlike a database
    /// server, SQLite often answers before its caller has to suspend.
    #[must_use]
    pub fn suspending(&self) -> Self {
        Self {
            is_suspending: self.dialect == Dialect::Sqlite,
            ..self.clone()
        }
    }

    /// Creates a pool that connects on demand. `DB` must be [`sqlx::Any`] or the driver for this
    /// database.
    ///
    /// # Errors
    /// Fails if the driver rejects the URL.
    pub fn pool<DB: Database>(&self, mut options: PoolOptions<DB>) -> Result<Pool<DB>, SqlError>
    where
        for<'c> &'c mut DB::Connection: Executor<'c>,
    {
        if self.dialect == Dialect::Sqlite {
            let source = self.clone();
            let is_suspending = self.is_suspending;
            options = options.after_connect(move |connection, _| {
                source.protect_new_file();
                let setup = connection.execute(SQLITE_SETUP);
                Box::pin(async move {
                    setup.await?;
                    if is_suspending {
                        suspend().await;
                    }
                    Ok(())
                })
            });
        }

        // A pool calls `before_acquire` only when it reuses a connection, not when it opens a new
        // connection.
        if self.is_suspending {
            options = options.test_before_acquire(false).before_acquire(|_, _| {
                Box::pin(async {
                    suspend().await;
                    Ok(true)
                })
            });
        }

        let pool = options
            .connect_lazy(self.driver_url())
            .map_err(self.error("connect to"))?;
        if let Some(rotation) = self.rotation() {
            rotation
                .add(pool.clone())
                .map_err(self.error("connect to"))?;
        }
        Ok(pool)
    }

    /// Returns a function that wraps a driver error in an `SqlError` that names `operation` and
    /// this database.
    pub fn error(&self, operation: &'static str) -> impl Fn(sqlx::Error) -> SqlError {
        move |source| SqlError::Database {
            operation,
            database: self.to_string(),
            source,
        }
    }
}

/// Suspends the caller once.
///
/// The test kit counts wakeups, so this function wakes the caller before the caller can be polled
/// again. Tokio's `yield_now` does not do that.
async fn suspend() {
    let mut has_suspended = false;
    poll_fn(|context| {
        if has_suspended {
            return Poll::Ready(());
        }
        has_suspended = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn sqlite_path(url: &str) -> &str {
    let path = url
        .trim_start_matches("sqlite://")
        .trim_start_matches("sqlite:");
    path.split_once('?').map_or(path, |(path, _)| path)
}

/// Detects `sqlite://C:/shop.db`, in which the URL parser takes the drive for a host.
///
/// The database would silently be created in a directory named `C`.
fn has_slash_before_drive(url: &str) -> bool {
    let Some(path) = url.strip_prefix("sqlite:/") else {
        return false;
    };
    matches!(path.trim_start_matches('/').as_bytes(), [drive, b':', ..] if drive.is_ascii_alphabetic())
}

impl fmt::Display for DataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut url = self.options.database_url.clone();
        // These calls fail only for a URL that cannot have credentials.
        _ = (url.set_username(""), url.set_password(None));
        url.set_query(None);
        url.fmt(f)
    }
}

impl fmt::Debug for DataSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataSource({self})")
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[test]
    fn unknown_option_is_rejected() {
        let url = "postgres://db/shop?sslmode=require&options[search_path]=orders";
        DataSource::from_url(url).unwrap();
        for (option, expected) in [
            ("useSSL=true", "option `useSSL` is unknown"),
            ("password=a&b=c", "option number 4 is unknown"),
            (
                "sslcrl=revoked.pem",
                "`sslcrl` cannot be honoured; use `sslmode=verify-full`",
            ),
            ("gssencmode=require", "`gssencmode` cannot be honoured"),
        ] {
            let error = DataSource::from_url(&format!("{url}&{option}")).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn url_of_a_hosted_service_keeps_its_protection() {
        for (given, expected) in [
            (
                "channel_binding=require&sslmode=require",
                "sslmode=verify-full",
            ),
            ("sslrootcert=system", "sslmode=verify-full"),
            (
                "sslmode=require&connect_timeout=10&pgbouncer=true&postgres.listen=false",
                "sslmode=require",
            ),
        ] {
            let source =
                DataSource::of_application(&format!("postgres://db/shop?{given}")).unwrap();
            assert_eq!(
                source.driver_url(),
                format!("postgres://db/shop?{expected}")
            );
        }
    }

    #[cfg(feature = "sqlite")]
    #[test]
    fn sqlite_url_keeps_its_path_or_is_rejected() {
        for path in [
            r"C:\Users\José Díaz\shop.db",
            "C:/data/shop.db",
            "/Users/José Díaz/shop.db",
        ] {
            let source = DataSource::from_url(&format!("sqlite:{path}")).unwrap();
            assert_eq!(source.sqlite_file().to_str(), Some(path));
        }
        for url in [
            "sqlite://C:/shop.db",
            "sqlite:///C:/shop.db",
            r"sqlite://C:\shop.db",
        ] {
            let error = DataSource::from_url(url).unwrap_err().to_string();
            assert!(error.contains("drive letter"), "{error}");
        }
    }

    #[test]
    fn password_is_never_printed() {
        for url in [
            "postgres://shop:secret@db/shop",
            "postgres://db/shop?password=secret",
            "postgres://db/shop?password=a&secret",
            "postgres://shop:1/secret@db/shop",
            "postgres://shop:a@secret#b@db/shop",
            "postgres://shop:secret/x@db/shop",
            "postgres:shop:secret@db",
            "secret@db:5432",
        ] {
            let printed = format!("{:?}", DataSource::from_url(url));
            assert!(!printed.contains("secret"), "{printed}");
        }
    }
}
