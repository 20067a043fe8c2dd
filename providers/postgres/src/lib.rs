//! The PostgreSQL provider for Corriere. It handles `postgres:` and `postgresql:` URLs.
//!
//! Applications enable the `postgres` feature of `corriere` instead of calling this crate. The
//! chapter "Operating queues in PostgreSQL" of the user guide describes the behaviour.
//!
//! All queues share one table. The queueing logic is in the SQL functions in `sql/routines`, which
//! are the place to start reading. The Rust code decides when to call those functions:
//!
//! - A `link` is one provider connection. It is a row in `queue_clients`, and has no database
//!   connection of its own.
//! - The link's `writer` commits several sends together.
//! - Each `receiver` *claims* messages, which marks their rows as its own. The same round trip
//!   *settles* earlier messages, which stores their outcomes.
//! - The links of a process share an `instance`, which owns the database connections and polls for
//!   messages. The instance also renews the *lease*, without which other processes would take over
//!   the claimed messages.
//! - Losing a socket does not end a link, because the link's statements are retried.
//!   `corriere_database::lease` defines what happens until the database answers again.
//! - [`Queues`] lets the application send and acknowledge in its own transactions.

mod browser;
mod census;
mod changes;
mod claim;
mod claimed;
mod client;
mod database;
mod failure;
mod instance;
mod link;
mod migrations;
mod queues;
mod receiver;
mod record;
mod scheduler;
mod selection;
mod settings;
mod writer;

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::provider::{Capability, Lease, ProviderError};
use corriere_core::{Destination, Message};
use corriere_provider_kit::{Context, Driver, register_driver};
use tokio::runtime::Handle;

pub use self::census::{QueueCounts, StateCount};
pub use self::claimed::{Claimed, Refusal};
use self::instance::Instance;
use self::link::PostgresLink;
pub use self::migrations::SCHEMA;
pub use self::queues::{Connection, QueueError, Queues};
use self::record::Outgoing;
pub use self::record::Placement;
pub use self::selection::{MessageRow, Prefilter, RowId, Selection};
use self::settings::{SCHEMES, Settings};

register_driver!(SCHEMES[0], |address| Settings::of(address)
    .map(PostgresDriver));
register_driver!(SCHEMES[1], |address| Settings::of(address)
    .map(PostgresDriver));

#[derive(Debug)]
struct PostgresDriver(Arc<Settings>);

#[async_trait]
impl Driver for PostgresDriver {
    type Link = PostgresLink;

    const NAME: &'static str = failure::NAME;

    const CAPABILITIES: &'static [Capability] = &[
        Capability::Authentication,
        Capability::Browse,
        Capability::RemoveBrowsed,
        Capability::DuplicateIds,
        Capability::DurableAcknowledge,
        Capability::DurableSubscriptions,
        Capability::ExclusiveConsumers,
        Capability::MessageGroups,
        Capability::ReplaceKeys,
        Capability::Scheduling,
        Capability::Selectors,
        Capability::SharedSubscriptions,
        Capability::TemporaryDestinations,
        Capability::Wildcards,
    ];

    const PREFETCH: Option<u32> = None;

    // The last acknowledgements are retried until an outage ends, because the connection still owns
    // their messages.
    const CLOSES_SLOWLY: bool = true;

    fn check_message(
        &self,
        to: &Destination,
        message: &Message,
        _spare_bytes: usize,
    ) -> Result<(), ProviderError> {
        Outgoing::check(to, message)
    }

    fn lease(&self) -> Option<Lease> {
        Some(Lease {
            duration: self.0.lease,
            option: "postgres.lease",
        })
    }

    async fn connect(&self, context: Arc<Context>) -> Result<PostgresLink, ProviderError> {
        PostgresLink::open(
            Instance::shared(&self.0, context.options(), Handle::current()),
            context,
        )
        .await
    }
}
