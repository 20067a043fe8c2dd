//! Replaces `queues` in a build without the feature `postgres`, in which no database has queues.

#![allow(clippy::unused_async, reason = "the signatures are those of `queues`")]

use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, Delivery, Destination, Message};

use super::entry::Entry;
use crate::database::Driver;

#[derive(Debug)]
pub(crate) enum DatabaseQueues {}

impl DatabaseQueues {
    pub(crate) fn in_database(_: &ConnectionFactory, _: &str) -> Option<Self> {
        None
    }

    pub(super) fn of(_: &ConnectionFactory) -> Option<Self> {
        None
    }

    pub(super) fn describe(_: &Message, _: &mut Entry) -> Result<(), ProviderError> {
        Ok(())
    }

    pub(crate) fn schema(&self) -> &str {
        match *self {}
    }

    pub(super) async fn migrate(&self) -> Result<(), ProviderError> {
        match *self {}
    }

    pub(crate) async fn send<DB: Driver>(
        &self,
        _: &mut DB::Connection,
        _: &Message,
    ) -> sqlx::Result<()> {
        match *self {}
    }

    pub(super) fn announce_unobserved(&self, _: &Destination) {
        match *self {}
    }

    pub(crate) fn claimed(&self, _: &[Delivery]) -> Option<Claimed> {
        match *self {}
    }
}

#[derive(Debug)]
pub(crate) enum Claimed {}

#[expect(dead_code, reason = "only the queues refuse")]
pub(crate) enum Refusal {
    LeaseLost,
    AlreadyHandled,
    CannotDelete,
}

impl Claimed {
    pub(crate) fn is_complete(&self) -> bool {
        match *self {}
    }

    pub(crate) fn is_lost(&self) -> bool {
        match *self {}
    }

    pub(crate) fn enlist_sql(&self, _: bool) -> String {
        match *self {}
    }

    pub(crate) fn delete_sql(&self, _: bool) -> String {
        match *self {}
    }

    pub(crate) fn on_deleted(&self) {
        match *self {}
    }

    pub(crate) fn on_error(&self, _: &sqlx::Error) -> Option<Refusal> {
        match *self {}
    }
}
