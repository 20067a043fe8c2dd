//! Leases, which reserve work in a data source for one instance. Jobs, stored retries, actions on
//! dead letters and permits all use them.
//!
//! A lease is renewed in the background for as long as its Rust value exists. Another instance can
//! end the lease in two cases:
//!
//! - That instance has been watching the lease for one full lease length, and has seen no renewal.
//!   An instance cannot watch while the database is down, so an outage does not end a lease.
//! - The renewal is overdue by six times the lease length. Any instance may then end the lease.
//!
//! A lease that is not renewed passes through the following stages. Its holder chooses the stage at
//! which its work stops:
//!
//! ```text
//! last renewal ──── in doubt: start nothing ──── expiring: cancel a job ──── lost: the database has confirmed it
//! ```

use std::fmt::Debug;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;

/// A lease that this process holds. Dropping the value releases the lease within a second.
#[async_trait]
pub trait Lease: Debug + Send + Sync {
    /// Returns the lease's id, which no other lease has ever had. Use the id to mark rows as held
    /// under this lease.
    fn id(&self) -> &str;

    /// Returns whether the lease is lost, or its renewals are so late that no new work may start
    /// under it.
    fn is_in_doubt(&self) -> bool;

    /// Returns whether the database has confirmed that the lease has ended.
    fn is_lost(&self) -> bool;

    /// Waits until [`Self::is_lost`]. Cancel safe.
    async fn lost(&self);

    /// Waits until the lease is lost, or until shortly before another instance could end the lease.
    /// Cancel safe.
    async fn expiring(&self);

    /// Releases the lease at once if the database answers.
    async fn release(&self);
}

/// The leases of a data source. The data source's setting `lease` gives their length.
#[async_trait]
pub trait Leases: Debug + Send + Sync {
    /// Acquires a lease that is not tied to a resource. By itself, such a lease does not exclude
    /// any other holder.
    async fn acquire(&self) -> Result<Arc<dyn Lease>>;

    /// Acquires the exclusive lease on `resource`. Returns `None` if the resource is already
    /// leased.
    async fn try_acquire(&self, resource: &str) -> Result<Option<Arc<dyn Lease>>>;

    /// Returns the [ids](Lease::id) of all leases from [`Self::acquire`] that have not ended, in
    /// any instance.
    async fn ids(&self) -> Result<Vec<String>>;
}
