//! Lets the service search and page through a listener's dead letters.
//!
//! The service lists messages through the `Source` trait, whatever their state. This module adapts
//! a `LetterSource`, which reads dead letters, to that trait. The adapter only lists. The `run`
//! module retries and deletes dead letters.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;

use super::model::Filter;
use super::owner::Owner;
use super::source;
use crate::service::model::Operation;
use crate::service::source::{Backend, Listing, ListingBuilder, MAX_PAGE_BYTES, Query, Source};

/// The dead letters of one listener, as a read-only [`Source`].
pub(super) struct Listed {
    /// The listener to which the dead letters belong.
    pub(super) owner: Arc<Owner>,
    pub(super) letters: Box<dyn source::LetterSource>,
    pub(super) backend: Backend,
}

#[async_trait]
impl Source for Listed {
    fn backend(&self) -> Backend {
        self.backend
    }

    fn operations(&self) -> &'static [Operation] {
        &[Operation::List]
    }

    async fn list(&self, query: &Query) -> anyhow::Result<Listing> {
        let filter = Filter::new(query.ids.clone(), query.cause.clone());
        let mut builder = ListingBuilder::new(query, MAX_PAGE_BYTES);
        let mut examine =
            |position, id, letter: &_| builder.examine(position, self.owner.describe(id, letter));
        // `visit` returns whether the broker may have ended the list early.
        let result = self.letters.visit(&filter, query.after, &mut examine).await;
        let is_truncated = result.map_err(|problem| problem.of(self.owner.id))?;
        Ok(Listing {
            is_truncated,
            ..builder.finish()
        })
    }

    async fn apply(&self, operation: Operation, _ids: &[String]) -> anyhow::Result<u64> {
        // No caller should get here, because `operations` offers only `List`. A retry or a deletion
        // first has to take each letter exclusively, which this adapter cannot do.
        anyhow::bail!("`{operation}` must take the dead letters, so that no other action gets them")
    }
}

impl fmt::Debug for Listed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listed").field(&self.owner.id).finish()
    }
}
