//! Decides what the holder of a certificate from the cluster's CA may do.
//!
//! Any holder may ask for a report. Everything else requires a certificate for the host in a
//! member's address. The source address of the connection does not matter, so members may be behind
//! NAT.

use std::time::Duration;

use corriere_broker_net::Stream;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::{Context, Running};
use crate::Member;
use crate::network::{Change, Reply, host};

const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const NOT_AN_OPERATOR: &str =
    "the certificate is not valid for the host of any member; pass a member's as --cluster-cert";

/// What a caller has proved about itself.
pub(super) enum Credentials {
    /// The node does not use TLS, and trusts every local process.
    Loopback,
    /// A verified certificate, in DER encoding.
    Certificate(Vec<u8>),
}

impl Credentials {
    pub(super) fn from_tls(stream: &Stream) -> Self {
        Self::Certificate(stream.peer_certificate().unwrap_or_default().to_vec())
    }

    fn is_valid_for(&self, address: &str) -> bool {
        match self {
            Self::Loopback => true,
            Self::Certificate(der) => {
                corriere_broker_net::tls::is_valid_for_host(der, host(address))
            }
        }
    }

    /// Checks that the caller may send Raft's requests as the member `name`.
    pub(super) async fn check_member(
        &self,
        context: &Context,
        running: &Running,
        name: &str,
    ) -> Reply<()> {
        let mut known = stored_members(running);
        known.extend_from_slice(&context.options.members);
        if matches!(self, Self::Loopback)
            || known
                .iter()
                .any(|it| it.name == name && self.is_valid_for(&it.address))
        {
            return Ok(());
        }

        // This node may have missed the entry that added the caller, and the caller may need its
        // vote to deliver that entry. The word of a known member is enough.
        known.retain(|it| it.name != context.options.name);
        known.sort_by(|left, right| left.address.cmp(&right.address));
        known.dedup();
        let mut reports = FuturesUnordered::new();
        for member in &known {
            reports.push(context.dialer.report(member, REPORT_TIMEOUT));
        }

        while let Some(report) = reports.next().await {
            if let Ok(report) = report
                && report.cluster.as_ref() == Some(&running.cluster())
                && report
                    .status
                    .members
                    .iter()
                    .any(|it| it.name == name && self.is_valid_for(&it.address))
            {
                return Ok(());
            }
        }
        Err(not_a_member(name))
    }

    /// Checks that the caller may ask for `change`. Whoever can add a member can read all messages,
    /// so operators need a member's certificate too.
    pub(super) fn check_change(&self, running: &Running, change: &Change) -> Reply<()> {
        if matches!(self, Self::Loopback) {
            return Ok(());
        }
        let mut certified = stored_members(running);
        certified.retain(|it| self.is_valid_for(&it.address));
        match change {
            Change::Join { name, .. } | Change::Repair(name)
                if !certified.iter().any(|it| it.name == *name) =>
            {
                Err(not_a_member(name))
            }
            _ if certified.is_empty() => Err(NOT_AN_OPERATOR.to_owned()),
            _ => Ok(()),
        }
    }
}

fn stored_members(running: &Running) -> Vec<Member> {
    let view = running.view();
    view.metrics
        .membership_config
        .nodes()
        .map(|(_, member)| member.clone())
        .collect()
}

fn not_a_member(name: &str) -> String {
    format!(
        "`{name}` is not a member, or the certificate is not valid for the host in its address; run `corriere \
         cluster add`, or correct `broker.replication.certificate`"
    )
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use corriere_broker_journal::JournalOptions;
    use corriere_broker_simulation::SimFileSystem;

    use super::*;
    use crate::{Node, Options};

    #[tokio::test]
    async fn certificate_acts_only_as_the_member_whose_host_it_names() {
        let mut options = Options::new("a", vec!["a=mq1.example:1".parse().unwrap()]);
        (options.listen, options.election_timeout) =
            (Some("127.0.0.1:0".to_owned()), Duration::from_secs(60));
        let mut journal = JournalOptions::new("/data");
        journal.max_file_length = 64 << 10;
        let node = Node::start(Arc::new(SimFileSystem::new()), journal, options).unwrap();
        let _store = node.lead().await.unwrap();
        let context = node.context();
        let running = context.running.get().unwrap();
        for (host, name, is_allowed) in [
            ("mq1.example", "a", true),
            ("mq2.example", "a", false),
            ("mq1.example", "b", false),
        ] {
            let generated = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
            let credentials = Credentials::Certificate(generated.cert.der().to_vec());
            let greeted = credentials.check_member(&context, running, name).await;
            let joined = credentials.check_change(
                running,
                &Change::Join {
                    name: name.to_owned(),
                    id: 1,
                },
            );
            assert_eq!(
                (greeted.is_ok(), joined.is_ok()),
                (is_allowed, is_allowed),
                "{host} as {name}"
            );
        }
    }
}
