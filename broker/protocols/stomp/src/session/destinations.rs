//! Converts between destinations and ActiveMQ's STOMP names, such as `/queue/orders`.

use std::collections::HashMap;
use std::fmt::{self, Display};

use corriere_broker_net::Upstream;
use corriere_broker_net::mapping::{destination_prefix, parse_destination};
use corriere_core::Destination;
use corriere_core::DestinationKind::{self, Queue, TemporaryQueue, TemporaryTopic};

use super::limit;
use crate::error::Result;

/// The prefixes that mark a destination name as a client-chosen alias for a temporary destination.
const ALIAS_PREFIXES: [(&str, DestinationKind); 2] = [
    ("/temp-queue/", TemporaryQueue),
    ("/temp-topic/", TemporaryTopic),
];

#[derive(Debug, Default)]
pub(super) struct Destinations {
    temporaries: HashMap<String, Destination>,
    aliases: HashMap<Destination, String>,
    /// The most recently parsed name. Most producers use the same name for every message.
    recent: Option<(String, Destination)>,
}

impl Destinations {
    /// Resolves the name of a destination to send to. As in ActiveMQ, options such as `?x=1` have
    /// no effect.
    pub(super) async fn target(&mut self, name: &str, upstream: &Upstream) -> Result<Destination> {
        if let Some((_, destination)) = self.recent.as_ref().filter(|(recent, _)| recent == name) {
            return Ok(destination.clone());
        }
        if let Some(kind) = alias_kind(name) {
            return self.temporary(name, kind, upstream).await;
        }
        let destination =
            parse_destination(name.split_once('?').map_or(name, |(name, _)| name), Queue)?;
        self.recent = Some((name.to_owned(), destination.clone()));
        Ok(destination)
    }

    /// Resolves the name of a destination to subscribe to.
    pub(super) async fn source(&mut self, name: &str, upstream: &Upstream) -> Result<Destination> {
        match alias_kind(name) {
            Some(kind) => self.temporary(name, kind, upstream).await,
            None => Ok(parse_destination(name, Queue)?),
        }
    }

    /// Returns the temporary destination with the alias `name`, which is created on first use.
    async fn temporary(
        &mut self,
        name: &str,
        kind: DestinationKind,
        upstream: &Upstream,
    ) -> Result<Destination> {
        if let Some(destination) = self.temporaries.get(name) {
            return Ok(destination.clone());
        }
        limit::check("temporary destination", self.temporaries.len(), name)?;
        let destination = Box::pin(upstream.create_temporary(kind)).await?;
        self.temporaries
            .insert(name.to_owned(), destination.clone());
        self.aliases.insert(destination.clone(), name.to_owned());
        Ok(destination)
    }

    /// Returns the STOMP name of `destination`, such as `/queue/orders`. For a temporary
    /// destination that this connection created, returns the alias that the client chose.
    pub(super) fn name(&self, destination: &Destination) -> impl Display {
        let write_single = |f: &mut fmt::Formatter<'_>, single: &Destination| {
            write!(f, "{}{}", destination_prefix(single.kind()), single.name())
        };
        fmt::from_fn(move |f| match self.aliases.get(destination) {
            Some(alias) => f.write_str(alias),
            // A member without a prefix would be a queue when the client sends to this name.
            None if destination.is_composite() => {
                for (index, member) in destination.members().enumerate() {
                    f.write_str(if index == 0 { "" } else { "," })?;
                    write_single(f, &member)?;
                }
                Ok(())
            }
            None => write_single(f, destination),
        })
    }
}

fn alias_kind(name: &str) -> Option<DestinationKind> {
    ALIAS_PREFIXES
        .into_iter()
        .find_map(|(prefix, kind)| name.starts_with(prefix).then_some(kind))
}
