//! The settings of a node.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use corriere_broker_net::tls::ServerTls;
use serde::{Deserialize, Serialize};

use crate::Error;

const MIN_ELECTION_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(600);

/// The settings of a [`Node`](crate::Node). Use [`Options::new`] for the defaults.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The name of this member.
    pub name: String,
    /// The members that form the cluster, including this one. A node without data asks them to
    /// join. Otherwise the stored membership applies.
    pub members: Vec<Member>,
    /// The local address to bind. Default: this member's address in `members`.
    pub listen: Option<String>,
    /// How long a leader keeps serving without an answer from a majority. Another member takes over
    /// after 1.5 to 2 times this time. Default: 750 ms.
    pub election_timeout: Duration,
    /// The certificates with which members authenticate each other. Without them, the node uses
    /// only loopback addresses. Default: none.
    pub tls: Option<Tls>,
    /// The size of the applied log entries that are kept for a member that returns, in bytes. A
    /// member that needs older entries copies a snapshot. Default: 64 MiB.
    pub retained_log_bytes: u64,
    /// The faults that a test injects between the members.
    pub link_faults: Option<Arc<dyn LinkFaults>>,
}

/// A member's name and replication address. It is parsed from `NAME=HOST:PORT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The name, which is unique in the cluster.
    pub name: String,
    /// The address at which the other members reach this one, as `HOST:PORT`.
    pub address: String,
}

/// The PEM files of a member or an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    /// The certificate chain. A member's certificate must be valid for the host in its address.
    pub certificate: PathBuf,
    /// The unencrypted private key.
    pub private_key: PathBuf,
    /// The CA of the cluster. A certificate that it issues for a member's host gives full access.
    pub ca: PathBuf,
}

/// Simulated network faults, for tests.
pub trait LinkFaults: Debug + Send + Sync {
    /// Returns the delay of a request or its reply, or `None` if it is lost.
    fn delay(&self, caller: &str, callee: &str) -> Option<Duration>;
}

impl Options {
    /// Returns the default options for the member `name` of a cluster.
    #[must_use]
    pub fn new(name: &str, members: Vec<Member>) -> Self {
        Self {
            name: name.to_owned(),
            members,
            listen: None,
            election_timeout: Duration::from_millis(750),
            tls: None,
            retained_log_bytes: 64 << 20,
            link_faults: None,
        }
    }

    /// Checks the options and reads the certificates, without using the network.
    ///
    /// # Errors
    /// Returns [`Error::Options`].
    pub fn validate(&self) -> Result<(), Error> {
        let listen = self.listen_address()?;
        for (index, member) in self.members.iter().enumerate() {
            if self.members[..index]
                .iter()
                .any(|it| it.name == member.name || it.address == member.address)
            {
                return Err(Error::Options(format!(
                    "the name or address of member `{}` is used twice",
                    member.name
                )));
            }
        }

        if !(MIN_ELECTION_TIMEOUT..=MAX_ELECTION_TIMEOUT).contains(&self.election_timeout) {
            return Err(Error::Options(format!(
                "`election_timeout` is {:?}, but must be from {MIN_ELECTION_TIMEOUT:?} to {MAX_ELECTION_TIMEOUT:?}",
                self.election_timeout
            )));
        }

        if self.server_tls()?.is_none() {
            // Host names are checked when they are resolved.
            let addresses = self
                .members
                .iter()
                .map(|member| &*member.address)
                .chain([listen]);
            addresses
                .filter_map(|address| address.parse().ok())
                .try_for_each(require_loopback)?;
        }
        Ok(())
    }

    pub(crate) fn listen_address(&self) -> Result<&str, Error> {
        match self.members.iter().find(|member| member.name == self.name) {
            Some(member) => Ok(self.listen.as_ref().unwrap_or(&member.address)),
            None => Err(Error::Options(format!(
                "node `{}` is not one of the members",
                self.name
            ))),
        }
    }

    pub(crate) fn server_tls(&self) -> Result<Option<ServerTls>, Error> {
        let Some(Tls {
            certificate,
            private_key,
            ca,
        }) = self.tls.clone()
        else {
            return Ok(None);
        };
        let loaded = ServerTls::load(certificate, private_key, Some(ca));
        loaded
            .map(Some)
            .map_err(|error| Error::Options(error.to_string()))
    }
}

pub(crate) fn require_loopback(address: SocketAddr) -> Result<(), Error> {
    if address.ip().is_loopback() {
        return Ok(());
    }
    Err(Error::Options(format!(
        "{address} is not a loopback address, so replication requires TLS; set `certificate` and `ca` in \
         `[broker.replication]`, or pass --cluster-cert and --cluster-ca"
    )))
}

impl FromStr for Member {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let (name, address) = text.split_once('=').unwrap_or_default();
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let is_allowed =
            |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
        let is_name = (1..=64).contains(&name.len()) && name.chars().all(is_allowed);
        let is_host =
            !host.is_empty() && host.chars().all(|it| is_allowed(it) || "[:]".contains(it));
        if !is_name || !is_host || !matches!(port.parse::<u16>(), Ok(1..)) {
            return Err(Error::Options(format!(
                "invalid member `{text}`: expected `NAME=HOST:PORT`"
            )));
        }
        Ok(Self {
            name: name.to_owned(),
            address: address.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validate(members: &[&str]) -> Result<(), Error> {
        Options::new(
            "a",
            members
                .iter()
                .map(|it| it.parse())
                .collect::<Result<_, _>>()?,
        )
        .validate()
    }

    #[test]
    fn invalid_members_are_rejected_with_the_reason() {
        assert_eq!(
            validate(&["a=127.0.0.1:1", "b=[::1]:2", "c=localhost:3"]),
            Ok(())
        );
        for (members, reason) in [
            (&["a=127.0.0.1"][..], "expected `NAME=HOST:PORT`"),
            (&["a=tcp://127.0.0.1:1"], "expected `NAME=HOST:PORT`"),
            (&["b=127.0.0.1:1"], "not one of the members"),
            (&["a=127.0.0.1:1", "b=127.0.0.1:1"], "used twice"),
            (&["a=127.0.0.1:1", "b=192.0.2.1:1"], "requires TLS"),
        ] {
            let error = validate(members).unwrap_err().to_string();
            assert!(error.contains(reason), "{members:?}: {error}");
        }
    }
}
