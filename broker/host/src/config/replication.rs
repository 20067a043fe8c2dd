//! `[broker.replication]`

use std::path::PathBuf;
use std::time::Duration;

use corriere_config::table::Table;

/// The broker's place in a replicated cluster.
#[derive(Clone, Debug, PartialEq, Table)]
#[non_exhaustive]
pub struct ReplicationConfig {
    /// The name of this member.
    #[key(expects = "one of the names in `members`")]
    pub node: Option<String>,
    /// The name and replication address of each member, including this one. The list forms the
    /// cluster. Afterwards the stored membership applies, and `corriere cluster` changes it.
    #[key(default = [], expects = "a list such as [\"a=10.0.0.1:61620\", \"b=10.0.0.2:61620\"]")]
    pub members: Vec<String>,
    /// The local address on which this member accepts the other members. If unset, it is this
    /// member's address in `members`.
    #[key(expects = "an address such as \"0.0.0.0:61620\"")]
    pub listen: Option<String>,
    /// How long a leader keeps serving without an answer from a majority. Another member takes over
    /// after up to twice this time. Raise it if a slow network or disk causes needless takeovers.
    #[key(default = "750ms", positive)]
    pub election_timeout: Duration,
    /// The PEM file with this member's certificate, which must be valid for the host in its
    /// address. Required unless all members use loopback addresses.
    pub certificate: Option<PathBuf>,
    /// The PEM file with the unencrypted private key. If unset, the key is read from the
    /// `certificate` file.
    pub private_key: Option<PathBuf>,
    /// The PEM file with the CA that issues the members' certificates. Its certificates for a
    /// member's host give full access to the cluster, so do not use the CA for clients.
    pub ca: Option<PathBuf>,
}
