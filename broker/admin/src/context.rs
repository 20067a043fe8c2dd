//! The shared state of the request handlers, and permission-checked access to that state.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use corriere_broker::internal::{BrokerInternals, Problem};
use corriere_broker::{Broker, BrokerStatus, DurableSubscription, QueueAdmin};
use corriere_broker_net::security::{AccessDenied, Permission, Principal};
use corriere_broker_net::{Client, Network};
use corriere_core::internal::ClockInternals;
use corriere_core::provider::{Provider, RemotePeer};
use corriere_core::quota::Account;
use corriere_core::time::Moment;
use corriere_core::{ConnectionFactory, Destination, DestinationKind, Timestamp};
use parking_lot::Mutex;

use crate::address::AdminAddress;
use crate::application::ManagedApplication;
use crate::audit::AuditDetails;
use crate::connection::CallerConnection;
use crate::disk::DiskGauge;
use crate::error::{ApiError, ApiResult};
use crate::history::History;
use crate::leases::Leases;
use crate::model::{MemberInfo, ScheduleInfo};
use crate::slots::RequestGuard;
use crate::turns::Turns;

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) address: AdminAddress,
    pub(crate) broker: Broker,
    pub(crate) network: Network,
    pub(crate) listen_urls: Vec<String>,
    pub(crate) application: Option<Arc<dyn ManagedApplication>>,
    pub(crate) started: Instant,
    pub(crate) history: Mutex<History>,
    pub(crate) disk: DiskGauge,
    pub(crate) leases: Leases,
    pub(crate) turns: Turns,
    /// Separate from `turns`, so that monitoring does not wait for blocked sends.
    pub(crate) jolokia_turns: Turns,
    /// Held by the backup that is in progress.
    pub(crate) backup_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Context {
    pub(crate) fn now(&self) -> Timestamp {
        self.broker.clock().now()
    }

    pub(crate) fn moment(&self) -> Moment {
        self.broker.clock().moment()
    }

    /// Returns the problems of the broker, and those of its cluster and its bridges.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.broker.problems();
        let Some(application) = &self.application else {
            return problems;
        };
        for member in application.members() {
            let condition = if !member.is_up {
                "does not respond"
            } else if member.is_damaged {
                "is damaged"
            } else {
                continue;
            };
            let detail = format!("member `{}` of the cluster {condition}", member.name);
            let summary = "a member of the cluster does not respond or is damaged";
            problems.push(Problem::warning(summary, detail));
        }
        for bridge in application.bridges().iter().filter(|it| !it.is_up) {
            let detail = format!("bridge `{}` is down; see the broker's log", bridge.name);
            problems.push(Problem::warning("a bridge is down", detail));
        }
        problems
    }

    /// Returns a factory for in-process connections. These connections bypass authorisation, so
    /// only an import may use them. Other requests use a [`CallerConnection`].
    pub(crate) fn connection_factory(&self) -> ApiResult<ConnectionFactory> {
        Ok(ConnectionFactory::from_url(&format!(
            "vm://{}",
            self.broker.name()
        ))?)
    }
}

/// The authenticated sender of a request. Its methods return only the objects that the user may
/// access.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) context: Arc<Context>,
    pub(crate) principal: Principal,
    pub(crate) peer: SocketAddr,
    pub(crate) audit: AuditDetails,
    /// The permissions that the request depends on.
    required: Arc<Mutex<Vec<(Permission, Destination)>>>,
    _guard: Arc<RequestGuard>,
}

impl Caller {
    pub(crate) fn new(
        context: Arc<Context>,
        principal: Principal,
        peer: SocketAddr,
        audit: AuditDetails,
        guard: RequestGuard,
    ) -> Self {
        Self {
            context,
            principal,
            peer,
            audit,
            required: Arc::default(),
            _guard: Arc::new(guard),
        }
    }

    /// Checks that the user has a permission. The request is cancelled if the user loses it later.
    pub(crate) fn require(
        &self,
        permission: Permission,
        destination: &Destination,
    ) -> Result<(), AccessDenied> {
        // The lock makes a concurrent `recheck` wait for the new entry.
        let mut required = self.required.lock();
        self.principal.check(permission, destination)?;
        required.push((permission, destination.clone()));
        Ok(())
    }

    /// Checks that the user is still logged in and still has the permissions that the request has
    /// required.
    pub(crate) fn recheck(&self) -> Result<(), AccessDenied> {
        self.principal.check_login()?;
        self.required
            .lock()
            .iter()
            .try_for_each(|(permission, it)| self.principal.check(*permission, it))
    }

    /// Waits until [`Caller::recheck`] fails.
    pub(crate) async fn access_lost(&self) -> AccessDenied {
        let mut changes = self.principal.changes();
        loop {
            if let Err(denial) = self.recheck() {
                return denial;
            }
            // The principal keeps the sender alive.
            _ = changes.changed().await;
        }
    }

    pub(crate) fn broker(&self) -> &Broker {
        &self.context.broker
    }

    /// Opens a JMS connection with the user's identity and permissions.
    pub(crate) async fn connect(&self) -> ApiResult<CallerConnection> {
        let context = &self.context;
        let is_tls = context.address.is_tls();
        let peer = RemotePeer {
            address: self.peer,
            protocol: "admin",
            is_tls,
            verified_user: None,
            account: None,
        };
        let client = Client::authenticated(context.network.clone(), peer, self.principal.clone());
        let factory = context.connection_factory()?;
        CallerConnection::open(&factory, context.broker.clone(), client).await
    }

    /// Returns the account that pays for the destinations that the request creates. Members of
    /// `admins` do not pay.
    pub(crate) fn payer(&self) -> Option<Account> {
        if self.principal.is_admin() {
            None
        } else {
            Some(self.context.network.account_of(&self.principal))
        }
    }

    /// Creates `destination` at the expense of the user's quota, unless it exists.
    pub(crate) async fn pay_for(&self, destination: &Destination) -> ApiResult<()> {
        if let Some(account) = self.payer() {
            self.broker().create_charged(destination, account).await?;
        }
        Ok(())
    }

    pub(crate) fn require_admin(&self) -> ApiResult<()> {
        if self.principal.is_admin() {
            return Ok(());
        }
        Err(ApiError::forbidden(format!(
            "user `{}` is not in the group `admins`",
            self.principal
        )))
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
            || (!destination.is_temporary()
                && permissions.any(|it| self.principal.may(it, destination)))
    }

    pub(crate) fn status(&self) -> BrokerStatus {
        let mut status = self.broker().status();
        status
            .destinations
            .retain(|it| self.may_see(&it.destination));
        status
    }

    pub(crate) fn subscriptions(&self) -> Vec<DurableSubscription> {
        self.broker()
            .durable_subscriptions()
            .into_iter()
            .filter(|it| self.may_see(&it.topic))
            .collect()
    }

    pub(crate) fn schedules(&self) -> Vec<ScheduleInfo> {
        let visible = self
            .broker()
            .schedules()
            .into_iter()
            .filter(|(destination, _)| self.may_see(destination));
        visible
            .map(|(destination, messages)| ScheduleInfo {
                destination: destination.to_string(),
                messages,
            })
            .collect()
    }

    pub(crate) fn members(&self) -> Vec<MemberInfo> {
        match &self.context.application {
            Some(application) if self.principal.is_monitor() => application.members(),
            _ => Vec::new(),
        }
    }

    /// Describes the broker's problems. Their details can name any destination.
    pub(crate) fn problems(&self) -> Vec<String> {
        let describe = |problem: Problem| {
            if self.principal.is_monitor() {
                problem.detail
            } else {
                problem.summary.to_owned()
            }
        };
        self.context.problems().into_iter().map(describe).collect()
    }

    /// Resolves a destination name from a request path and checks that the user has `permissions`
    /// on the destination. The destination need not exist.
    ///
    /// Temporary destinations are private to the client that created them, so they are resolved
    /// only for administrators.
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
        permissions
            .iter()
            .try_for_each(|permission| self.require(*permission, &regular))?;
        Ok(regular)
    }

    pub(crate) fn queue(&self, name: &str, permissions: &[Permission]) -> ApiResult<QueueAdmin> {
        let queue = self.destination(DestinationKind::Queue, name, permissions)?;
        match self.broker().queue(name) {
            Ok(handle) if *handle.destination() == queue => Ok(handle),
            // The broker's error suggests a similar name, which another user may not be allowed to
            // see.
            Err(error) if self.principal.is_admin() => Err(error.into()),
            _ => Err(missing(&queue)),
        }
    }

    /// Looks up a durable subscription and checks that the user has admin permission on its topic.
    /// Read permission is not enough, because a subscription is private to its subscriber.
    ///
    /// The error is the same as for a missing subscription, so that it reveals neither the
    /// subscription nor its topic.
    pub(crate) fn subscription(&self, client_id: &str, name: &str) -> ApiResult<QueueAdmin> {
        if let Ok(handle) = self.broker().subscription(client_id, name) {
            match self.require(Permission::Admin, handle.destination()) {
                Ok(()) => return Ok(handle),
                Err(denial) => self.audit.add("denied", denial.to_string()),
            }
        }
        let hint = if self.principal.is_admin() {
            ""
        } else {
            ", or the user has no admin permission on its topic"
        };
        Err(ApiError::not_found(format!(
            "durable subscription `{name}` of client `{client_id}` does not exist{hint}"
        )))
    }
}

pub(crate) fn missing(destination: &Destination) -> ApiError {
    ApiError::not_found(format!("{destination} does not exist"))
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> ApiResult<Self> {
        parts
            .extensions
            .remove()
            .ok_or_else(|| ApiError::new(StatusCode::UNAUTHORIZED, "not authenticated"))
    }
}
