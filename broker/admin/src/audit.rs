//! The audit log, which has the `tracing` target `corriere::audit`.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use corriere_broker_net::security::Principal;
use corriere_core::text::Escaped;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Map, Value};

use crate::error::ApiError;

/// The parameters and results that a handler adds to the audit record of its request.
#[derive(Clone, Debug, Default)]
pub(crate) struct AuditDetails(Arc<Mutex<Map<String, Value>>>);

impl AuditDetails {
    pub(crate) fn add(&self, key: &str, value: impl Serialize) {
        self.0.lock().insert(
            key.to_owned(),
            serde_json::to_value(value).unwrap_or_default(),
        );
    }
}

/// The audit record of one request. A request is logged if it can change state, if access was
/// denied, or if its handler added audit details.
///
/// The record is logged on drop, so that a partly executed action is audited even if the client
/// disconnects.
pub(crate) struct AuditRecord {
    user: Principal,
    peer: SocketAddr,
    action: String,
    is_required: bool,
    outcome: String,
    pub(crate) details: AuditDetails,
}

impl AuditRecord {
    pub(crate) fn begin(
        user: Principal,
        peer: SocketAddr,
        request: &Request,
        can_modify: bool,
    ) -> Self {
        Self {
            user,
            peer,
            action: format!("{} {}", request.method(), request.uri().path()),
            is_required: can_modify,
            outcome: "interrupted".to_owned(),
            details: AuditDetails::default(),
        }
    }

    pub(crate) fn finish(mut self, response: &Response) {
        self.is_required |= response.status() == StatusCode::FORBIDDEN;
        self.outcome = match response.extensions().get::<ApiError>() {
            Some(error) => format!("{}: {:.500}", response.status(), error.to_string()),
            None => response.status().to_string(),
        };
    }
}

impl Drop for AuditRecord {
    fn drop(&mut self) {
        let details = std::mem::take(&mut *self.details.0.lock());
        if self.is_required || !details.is_empty() {
            let details = format!("{:.2000}", Value::Object(details).to_string());
            tracing::info!(
                target: "corriere::audit",
                user = %self.user,
                peer = %self.peer,
                action = self.action,
                outcome = self.outcome,
                details = %Escaped(details),
                "admin request"
            );
        }
    }
}
