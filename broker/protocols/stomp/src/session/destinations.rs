//! Converts between destinations and ActiveMQ's STOMP names, such as `/queue/orders`.

use std::collections::HashMap;
use std::fmt::{self, Display};

use corriere_core::Destination;
use corriere_core::DestinationKind::{self, Queue, TemporaryQueue, TemporaryTopic};
use corriere_net::Upstream;
use corriere_net::mapping::{destination_prefix, parse_destination};

use super::limit;
use crate::error::Result;

/// The prefixes that mark a destination name as a client-chosen alias for a temporary destination.
const ALIAS_PREFIXES: [(&str, DestinationKind); 2] =
    [("/temp-queue/", TemporaryQueue), ("/temp-topic/", TemporaryTopic)];

#[derive(Debug, Default)]
pub(super) struct Destinations {
    temporaries: HashMap<String, Destination>,
    aliases: HashMap<Destination, String>,
    /// The most recently parsed name. Most producers use the same name for every message.
    recent: Option<(String, Destination)>,
}

impl Destinations {
    /// Resolves a name. A temporary destination is created when its alias is first used.
    pub(super) async fn resolve(&mut self, name: &str, upstream: &Upstream) -> Result<Destination> {
        if let Some((_, destination)) = self.recent.as_ref().filter(|(recent, _)| recent == name) {
            return Ok(destination.clone());
        }
        let Some((_, kind)) = ALIAS_PREFIXES.into_iter().find(|(prefix, _)| name.starts_with(prefix)) else {
            let destination = parse_destination(name, Queue)?;
            self.recent = Some((name.to_owned(), destination.clone()));
            return Ok(destination);
        };
        if let Some(destination) = self.temporaries.get(name) {
            return Ok(destination.clone());
        }
        limit::check("temporary destination", self.temporaries.len(), name)?;
        let destination = Box::pin(upstream.create_temporary(kind)).await?;
        self.temporaries.insert(name.to_owned(), destination.clone());
        self.aliases.insert(destination.clone(), name.to_owned());
        Ok(destination)
    }

    /// Returns the STOMP name of `destination`, such as `/queue/orders`. For a temporary destination that
    /// this connection created, returns the alias that the client chose.
    pub(super) fn name(&self, destination: &Destination) -> impl Display {
        fmt::from_fn(move |f| match self.aliases.get(destination) {
            Some(alias) => f.write_str(alias),
            None => write!(f, "{}{}", destination_prefix(destination.kind()), destination.name()),
        })
    }
}
