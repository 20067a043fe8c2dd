//! Rotates the credentials that a data source uses for new connections.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use sqlx::any::AnyConnectOptions;
use sqlx::{ConnectOptions, Database, Pool};

type Update = Box<dyn Fn(&AnyConnectOptions) -> sqlx::Result<()> + Send>;

/// The current connect options of a data source, and the pools to update when the options change. A
/// `Rotation` keeps these pools alive.
pub struct Rotation(Mutex<State>);

struct State {
    options: AnyConnectOptions,
    pools: Vec<Update>,
}

impl Rotation {
    pub(crate) fn new(options: AnyConnectOptions) -> Self {
        Self(Mutex::new(State {
            options,
            pools: Vec::new(),
        }))
    }

    pub(crate) fn options(&self) -> AnyConnectOptions {
        self.state().options.clone()
    }

    pub(crate) fn add<DB: Database>(&self, pool: Pool<DB>) -> sqlx::Result<()> {
        let update: Update = Box::new(move |options| {
            pool.set_connect_options(ConnectOptions::from_url(&options.database_url)?);
            Ok(())
        });
        let mut state = self.state();
        update(&state.options)?;
        state.pools.push(update);
        Ok(())
    }

    /// Replaces the whole URL. Fails if the driver rejects it.
    pub fn set_url(&self, url: &str) -> sqlx::Result<()> {
        let mut state = self.state();
        state.options = url
            .parse::<AnyConnectOptions>()?
            .disable_statement_logging();
        state
            .pools
            .iter()
            .try_for_each(|update| update(&state.options))
    }

    /// Replaces the password of a PostgreSQL URL.
    pub fn set_password(&self, password: &str) -> sqlx::Result<()> {
        let mut url = self.options().database_url;
        let others: Vec<_> = url
            .query_pairs()
            .into_owned()
            .filter(|(name, _)| name != "password")
            .collect();
        url.query_pairs_mut()
            .clear()
            .extend_pairs(others)
            .append_pair("password", password);
        self.set_url(url.as_str())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Rotation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rotation").finish_non_exhaustive()
    }
}
