//! Dead letters that have been collected in a data source.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::Message;

use super::error::{Problem, Result};
use super::model::{Access, Census, Filter};
use super::source::{Held, Leftovers, Listing, Reader, Source};
use crate::lease::{Lease, Leases};

/// The interface of a data source's bean that collects dead letters. `owner` stands for a listener.
#[async_trait]
pub trait LetterTable: fmt::Debug + Send + Sync {
    /// Stores all of `letters` or none. Skips one that it already has.
    async fn add(&self, owner: &str, letters: Vec<&Message>) -> anyhow::Result<()>;

    /// Counts the letters, or as many as can be examined quickly.
    async fn census(&self, owner: &str) -> anyhow::Result<Census>;

    /// Returns the owners that have letters.
    async fn owners(&self) -> anyhow::Result<Vec<String>>;

    /// Gives all letters of one owner to another.
    async fn transfer(&self, from: &str, to: &str) -> anyhow::Result<()>;

    /// Returns the highest id, or 0.
    async fn last_id(&self, owner: &str) -> anyhow::Result<u64>;

    /// Returns the matching letters with their ids, which ascend. It stops at [`MAX_PAGE_BYTES`](super::MAX_PAGE_BYTES).
    async fn read(&self, owner: &str, query: LetterQuery<'_>) -> anyhow::Result<Vec<(u64, Message)>>;

    /// Overwrites a letter, which keeps its id.
    async fn replace(&self, id: u64, letter: &Message) -> anyhow::Result<()>;

    /// Deletes a letter.
    async fn remove(&self, id: u64) -> anyhow::Result<()>;

    /// Returns the leases, one of which lets one process at a time work on a listener's letters.
    fn leases(&self) -> &dyn Leases;
}

/// The letters to read from a [`LetterTable`].
#[derive(Clone, Copy, Debug)]
pub struct LetterQuery<'a> {
    /// The result of `cause_group` for each letter, or `None` for any.
    pub cause: Option<&'a str>,
    /// The id before the first.
    pub after: u64,
    /// The highest id.
    pub up_to: u64,
    /// The most letters.
    pub limit: usize,
}

#[derive(Clone)]
pub(super) struct Collected {
    pub(super) table: Arc<dyn LetterTable>,
    pub(super) owner: String,
}

impl Collected {
    /// Returns the letters that `filter` selects among the ids above `after`, and up to `up_to`.
    async fn read(
        &self,
        filter: &Filter,
        after: u64,
        up_to: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Message)>> {
        let query = LetterQuery { cause: None, after, up_to, limit };
        let ids = match filter {
            Filter::All => return Ok(self.table.read(&self.owner, query).await?),
            Filter::Cause(cause) => {
                return Ok(self.table.read(&self.owner, LetterQuery { cause: Some(cause), ..query }).await?);
            }
            Filter::Ids(ids) => ids.iter().filter_map(|id| id.parse().ok()),
        };
        let mut ids: Vec<u64> = ids.filter(|id| after < *id && *id <= up_to).collect();
        ids.sort_unstable();
        let (mut ids, mut letters) = (VecDeque::from(ids), Vec::new());
        while letters.len() < limit
            && let Some(id) = ids.pop_front()
        {
            let query = LetterQuery { after: id - 1, up_to: id, ..query };
            letters.extend(self.table.read(&self.owner, query).await?);
        }
        Ok(letters)
    }
}

#[async_trait]
impl Source for Collected {
    fn access(&self) -> Access {
        Access::Full
    }

    async fn census(&self) -> Result<Census> {
        Ok(self.table.census(&self.owner).await?)
    }

    async fn list(&self, filter: &Filter, cursor: u64, limit: usize) -> Result<Listing> {
        let letters = self.read(filter, cursor, u64::MAX, limit).await?;
        let mut next = letters.last().map(|(id, _)| *id);
        if let Some(last) = next
            && self.read(filter, last, u64::MAX, 1).await?.is_empty()
        {
            next = None;
        }
        Ok((letters.into_iter().map(|(id, letter)| (id.to_string(), letter)).collect(), next))
    }

    async fn open(&self, filter: Filter, _action: &str) -> Result<Box<dyn Reader>> {
        let up_to = self.table.last_id(&self.owner).await?;
        let lease = self.table.leases().try_acquire(&format!("dead letters of {}", self.owner)).await?;
        let lease = lease.ok_or(Problem::Busy)?;
        Ok(Box::new(TableReader { source: self.clone(), filter, after: 0, up_to, lease }))
    }
}

struct TableReader {
    source: Collected,
    filter: Filter,
    after: u64,
    up_to: u64,
    lease: Arc<dyn Lease>,
}

#[async_trait]
impl Reader for TableReader {
    async fn take(&mut self, limit: usize) -> Result<Vec<Box<dyn Held>>> {
        if self.lease.is_lost() {
            return Err(Problem::Unavailable(
                "the action has lost its lease; see the data source's setting `lease`".to_owned(),
            ));
        }
        let mut page = Vec::<Box<dyn Held>>::new();
        for (id, letter) in self.source.read(&self.filter, self.after, self.up_to, limit).await? {
            self.after = id;
            page.push(Box::new(TableRow { table: Arc::clone(&self.source.table), id, letter }));
        }
        Ok(page)
    }

    async fn close(self: Box<Self>) -> Leftovers {
        self.lease.release().await;
        Leftovers::default()
    }
}

struct TableRow {
    table: Arc<dyn LetterTable>,
    id: u64,
    letter: Message,
}

#[async_trait]
impl Held for TableRow {
    fn letter(&self) -> &Message {
        &self.letter
    }

    async fn remove(&self) -> Result<()> {
        Ok(self.table.remove(self.id).await?)
    }

    async fn replace(&self, letter: Message) -> Result<()> {
        Ok(self.table.replace(self.id, &letter).await?)
    }
}
