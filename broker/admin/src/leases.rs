//! Leases on messages that were received over HTTP.
//!
//! A lease owns the connection that received the messages. Dropping the lease closes the
//! connection, and the broker then redelivers the messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::http::StatusCode;
use corriere_broker_net::security::{Permission, Principal};
use corriere_core::{Destination, Session};
use parking_lot::Mutex;

use crate::connection::CallerConnection;
use crate::error::{ApiError, ApiResult};

const MAX_LEASES_PER_USER: usize = 256;

#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) session: Session,
    pub(crate) connection: CallerConnection,
    pub(crate) principal: Principal,
    pub(crate) queue: Destination,
    pub(crate) deadline: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Leases(Mutex<HashMap<String, Lease>>);

impl Leases {
    pub(crate) fn check_capacity(&self, user: Option<&Arc<str>>) -> ApiResult<()> {
        if self
            .0
            .lock()
            .values()
            .filter(|lease| lease.principal.user() == user)
            .count()
            < MAX_LEASES_PER_USER
        {
            return Ok(());
        }
        let reason =
            format!("{MAX_LEASES_PER_USER} leases are open; acknowledge or release a lease first");
        Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, reason))
    }

    /// Registers a lease and returns its id. Ids are unique across broker restarts, so that a late
    /// acknowledgement of an old lease cannot match a new lease.
    pub(crate) fn insert(&self, lease: Lease) -> String {
        let id = lease
            .connection
            .jms
            .id()
            .as_str()
            .trim_start_matches("ID:")
            .replace(':', "-");
        self.0.lock().insert(id.clone(), lease);
        id
    }

    /// Removes and returns the lease `id`. Fails with "not found" if the lease does not exist or
    /// does not belong to `user`.
    pub(crate) fn take(&self, id: &str, user: Option<&Arc<str>>) -> ApiResult<Lease> {
        let mut leases = self.0.lock();
        let is_owner = leases
            .get(id)
            .is_some_and(|lease| lease.principal.user() == user);
        let lease = is_owner.then(|| leases.remove(id)).flatten();
        lease.ok_or_else(|| {
            ApiError::not_found(format!("lease `{id}` does not exist or has expired"))
        })
    }

    /// Releases the leases that have expired, or whose user may no longer read their queue.
    pub(crate) fn remove_expired(&self) {
        let now = Instant::now();
        self.0.lock().retain(|_, lease| {
            lease.deadline > now && lease.principal.may(Permission::Read, &lease.queue)
        });
    }
}
