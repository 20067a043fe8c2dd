//! The shared state of the request handlers, and permission-checked access to that state.

use std::sync::Arc;
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use corriere_broker::{Broker, BrokerStatus, DurableSubscription, QueueHandle};
use corriere_core::provider::Provider;
use corriere_core::{ConnectionFactory, Destination, DestinationKind, Timestamp};
use corriere_net::Network;
use corriere_net::security::{Permission, Principal};
use parking_lot::Mutex;

use crate::address::AdminAddress;
use crate::application::ManagedApplication;
use crate::audit::AuditDetails;
use crate::error::{ApiError, ApiResult};
use crate::history::History;
use crate::leases::Leases;
use crate::model::{ListenerInfo, ScheduleInfo};

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) address: AdminAddress,
    pub(crate) broker: Broker,
    pub(crate) network: Network,
    pub(crate) listen_urls: Vec<String>,
    pub(crate) application: Option<Arc<dyn ManagedApplication>>,
    pub(crate) started: Instant,
    pub(crate) history: Mutex<History>,
    pub(crate) leases: Leases,
}

impl Context {
    pub(crate) fn now(&self) -> Timestamp {
        self.broker.clock().now()
    }

    /// Returns a factory for in-process connections. These connections bypass authorisation, so the handler
    /// must check the user's permissions first.
    pub(crate) fn connection_factory(&self) -> ApiResult<ConnectionFactory> {
        Ok(ConnectionFactory::from_url(&format!("vm://{}", self.broker.name()))?)
    }
}

/// The authenticated sender of a request. Its methods return only the objects that the user may access.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) context: Arc<Context>,
    pub(crate) principal: Principal,
    pub(crate) audit: AuditDetails,
}

impl Caller {
    pub(crate) fn broker(&self) -> &Broker {
        &self.context.broker
    }

    pub(crate) fn require_admin(&self) -> ApiResult<()> {
        if self.principal.is_admin() {
            return Ok(());
        }
        Err(ApiError::forbidden(format!("user `{}` is not in the group `admins`", self.principal)))
    }

    pub(crate) fn require_monitor(&self) -> ApiResult<()> {
        if self.principal.is_monitor() {
            return Ok(());
        }
        Err(ApiError::forbidden(format!(
            "user `{}` is not in the group `monitors` or `admins`",
            self.principal
        )))
    }

    /// Returns whether the user may see the name and the statistics of a destination.
    pub(crate) fn may_see(&self, destination: &Destination) -> bool {
        let mut permissions = [Permission::Read, Permission::Write, Permission::Admin].into_iter();
        self.principal.is_monitor()
            || (!destination.is_temporary() && permissions.any(|it| self.principal.may(it, destination)))
    }

    pub(crate) fn status(&self) -> BrokerStatus {
        let mut status = self.broker().status();
        status.destinations.retain(|it| self.may_see(&it.destination));
        status
    }

    pub(crate) fn subscriptions(&self) -> Vec<DurableSubscription> {
        self.broker().durable_subscriptions().into_iter().filter(|it| self.may_see(&it.topic)).collect()
    }

    pub(crate) fn schedules(&self) -> Vec<ScheduleInfo> {
        let visible =
            self.broker().schedules().into_iter().filter(|(destination, _)| self.may_see(destination));
        visible
            .map(|(destination, messages)| ScheduleInfo { destination: destination.to_string(), messages })
            .collect()
    }

    pub(crate) fn listeners(&self) -> Vec<ListenerInfo> {
        let application = self.context.application.as_ref().filter(|_| self.principal.is_monitor());
        application.map(|it| it.listeners()).unwrap_or_default()
    }

    /// Resolves a destination name from a request path and checks that the user has `permissions` on the
    /// destination. The destination need not exist.
    ///
    /// Temporary destinations are private to the client that created them, so they are resolved only for
    /// administrators.
    pub(crate) fn destination(
        &self,
        kind: DestinationKind,
        name: &str,
        permissions: &[Permission],
    ) -> ApiResult<Destination> {
        let regular = Destination::parse(name, kind)?;
        if regular.name() != name {
            return Err(ApiError::bad_request(format!(
                "destination name `{name}` must not have a prefix or options"
            )));
        }
        let exists = |destination: &Destination| self.broker().counts(destination).is_some();
        if let Ok(temporary) = Destination::temporary(kind, name)
            && self.principal.is_admin()
            && !exists(&regular)
            && exists(&temporary)
        {
            return Ok(temporary);
        }
        permissions.iter().try_for_each(|permission| self.principal.check(*permission, &regular))?;
        Ok(regular)
    }

    pub(crate) fn queue(&self, name: &str, permissions: &[Permission]) -> ApiResult<QueueHandle> {
        let queue = self.destination(DestinationKind::Queue, name, permissions)?;
        match self.broker().queue(name) {
            Ok(handle) if *handle.destination() == queue => Ok(handle),
            // The broker's error suggests a similar name, which another user may not be allowed to see.
            Err(error) if self.principal.is_admin() => Err(error.into()),
            _ => Err(missing(&queue)),
        }
    }

    /// Looks up a durable subscription and checks that the user has admin permission on its topic. Read
    /// permission is not enough, because a subscription is private to its subscriber.
    pub(crate) fn subscription(&self, client_id: &str, name: &str) -> ApiResult<QueueHandle> {
        let handle = self.broker().subscription(client_id, name).map_err(|_| {
            ApiError::not_found(format!(
                "durable subscription `{name}` of client `{client_id}` does not exist"
            ))
        })?;
        self.principal.check(Permission::Admin, handle.destination())?;
        Ok(handle)
    }
}

pub(crate) fn missing(destination: &Destination) -> ApiError {
    ApiError::not_found(format!("{destination} does not exist"))
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> ApiResult<Self> {
        parts.extensions.remove().ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, "not authenticated"))
    }
}
