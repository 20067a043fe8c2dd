//! Applies the [file faults](crate::cluster::file_faults) to real processes.

use corriere_broker_replication::ClusterStatus;

use super::{AllClients, serve};
use crate::cluster::file_faults::{Directory, Testbed};
use crate::cluster::members::Members;

pub(super) struct Processes<'a> {
    pub(super) members: &'a mut Members,
    pub(super) clients: &'a mut AllClients,
}

impl Testbed for Processes<'_> {
    fn start(&mut self, index: usize) {
        self.members.start(index);
    }

    fn kill(&mut self, index: usize) {
        self.members.kill(index);
    }

    fn restart_if_stopped(&mut self, index: usize) {
        if self.members.has_exited(index) {
            let log = self.members.failure(index);
            assert!(log.contains("is corrupt or incomplete"), "{log}");
            self.start(index);
        }
    }

    fn status(&self, index: usize) -> ClusterStatus {
        self.members.status(index)
    }

    fn directory(&self, index: usize) -> Directory {
        self.members.files(index)
    }

    fn settle(&mut self) {
        self.members.settle();
    }

    fn serve(&mut self) {
        serve(self.clients);
    }

    fn send_at_risk(&mut self, pair: [usize; 2]) {
        let known = self.members.hide_from_clients();
        for index in pair {
            self.start(index);
        }
        self.clients.rust.send_at_risk(&self.members.broker_urls());
        for index in pair {
            self.kill(index);
        }
        self.members.ports = known;
    }
}
