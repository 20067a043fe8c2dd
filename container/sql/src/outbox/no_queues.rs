//! Replaces `queues` in a build without the feature `postgres`, in which no database has queues.

#![allow(clippy::unused_async, reason = "the signatures are those of `queues`")]

use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, Delivery, Message};

use super::entry::Entry;
use crate::database::Driver;
use crate::database::HandlerTransaction;

#[derive(Debug)]
pub(crate) enum Queues {}

impl Queues {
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

    pub(crate) async fn send<DB: Driver>(&self, _: &mut DB::Connection, _: &Message) -> sqlx::Result<()> {
        match *self {}
    }

    pub(super) async fn enlist<DB: Driver>(
        &self,
        _: &mut DB::Connection,
        _: &[Delivery],
    ) -> sqlx::Result<bool> {
        match *self {}
    }

    pub(super) async fn commit<DB: Driver>(
        &self,
        _: HandlerTransaction<DB>,
        _: &[Delivery],
    ) -> sqlx::Result<bool> {
        match *self {}
    }
}
