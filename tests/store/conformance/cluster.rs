//! A cluster of three members, for the conformance tests of the replicated store.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use corriere_broker_journal::JournalOptions;
use corriere_broker_replication::{ClusterClient, Member, Node, Options, ReplicatedStore};
use corriere_broker_store::fs::Disk;
use corriere_tests::free_port;
use futures_util::future::select_all;

use crate::conformance::harness::{DEADLINE, RUNTIME, wait_until};

pub(crate) struct Cluster {
    nodes: Vec<Node>,
    operator: ClusterClient,
    has_led: AtomicBool,
}

impl Cluster {
    pub(crate) fn start(directory: &Path) -> Self {
        let mut members = Vec::<Member>::new();
        while members.len() < 3 {
            let address = format!("127.0.0.1:{}", free_port());
            if members.iter().all(|member| member.address != address) {
                members.push(Member {
                    name: members.len().to_string(),
                    address,
                });
            }
        }

        let start = |member: &Member| {
            let mut journal = JournalOptions::new(directory.join(&member.name));
            journal.max_file_length = 256 << 10;
            let mut options = Options::new(&member.name, members.clone());
            // An election that the test has not asked for would fail the store.
            options.election_timeout = Duration::from_secs(45);
            // A process that another test is starting can briefly inherit the socket that probed
            // the port.
            let mut node = None;
            wait_until(|| {
                let started = Node::start(Arc::new(Disk), journal.clone(), options.clone());
                node = started.inspect_err(|error| println!("{error}")).ok();
                node.is_some()
            });
            node.unwrap()
        };
        let operator =
            ClusterClient::new(members.iter().map(|it| it.address.clone()).collect(), None);
        Self {
            nodes: members.iter().map(start).collect(),
            operator,
            has_led: AtomicBool::new(false),
        }
    }

    /// Returns a store on another member than the last time, so that it has only what was
    /// replicated.
    pub(crate) fn take_over(&self) -> ReplicatedStore {
        if self.has_led.swap(true, Ordering::Relaxed) {
            let is_current = |node: &Node| {
                let status = node.status();
                status.is_leader
                    && status
                        .members
                        .iter()
                        .all(|it| it.lag == Some(0) && it.is_up)
            };
            wait_until(|| self.nodes.iter().any(is_current));
            // A request times out if the machine stalls.
            wait_until(|| RUNTIME.block_on(self.operator.transfer(None)).is_ok());
        }
        let leading = select_all(self.nodes.iter().map(|node| Box::pin(node.lead())));
        RUNTIME
            .block_on(async { tokio::time::timeout(DEADLINE, leading).await })
            .unwrap()
            .0
            .unwrap()
    }
}
