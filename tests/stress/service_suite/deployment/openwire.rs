//! A Corriere server, ActiveMQ and Artemis, each with a store that survives `kill -9`.

use std::path::Path;
use std::process::Stdio;

use corriere_tests::process::KillOnDrop;
use corriere_tests::{artemis, free_port, java};
use tempfile::TempDir;

use super::{Deployment, Fault, wait_for_port};
use crate::service_suite::process::{Process, enter_child};
use crate::service_suite::scenario::{Broker, Scenario};

pub(crate) fn corriere() -> impl Deployment {
    Server::start(Broker::Corriere, |url, directory| {
        let config = format!(
            "broker = {{ data_directory = '{}/data', listen = ['{url}'] }}",
            directory.display()
        );
        Process::start(
            "service_suite::deployment::openwire::child_main",
            &config,
            directory,
        )
    })
}

pub(crate) fn activemq() -> impl Deployment {
    Server::start(Broker::ActiveMq, |url, directory| {
        let mut command = java::command("PersistentBroker", &[directory.to_str().unwrap(), url]);
        // The optimizing compiler would use more CPU than it saves.
        command.env(
            "JDK_JAVA_OPTIONS",
            "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
        );
        KillOnDrop(java::start(
            command.stdin(Stdio::piped()).stdout(Stdio::null()),
        ))
    })
}

pub(crate) fn artemis() -> impl Deployment {
    Server::start(Broker::Artemis, artemis::spawn)
}

/// `P` is a process that is killed on drop.
struct Server<P> {
    broker: Broker,
    spawn: fn(&str, &Path) -> P,
    process: Option<P>,
    port: u16,
    directory: TempDir,
}

impl<P> Server<P> {
    fn start(broker: Broker, spawn: fn(&str, &Path) -> P) -> Self {
        let mut server = Self {
            broker,
            spawn,
            process: None,
            port: free_port(),
            directory: tempfile::tempdir().unwrap(),
        };
        server.launch();
        server
    }

    fn launch(&mut self) {
        let url = format!(
            "tcp://127.0.0.1:{}?wireFormat.maxInactivityDuration=10000",
            self.port
        );
        self.process = Some((self.spawn)(&url, self.directory.path()));
        wait_for_port(self.port);
    }
}

impl<P> Deployment for Server<P> {
    fn broker(&self) -> Broker {
        self.broker
    }

    fn prepare(&self, _: &Scenario) -> String {
        format!("tcp://127.0.0.1:{}", self.port)
    }

    fn begin(&mut self, _: Fault) {
        drop(self.process.take());
    }

    fn end(&mut self, _: Fault) {
        self.launch();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "the child process of the other tests"]
async fn child_main() {
    let Some((builder, mut orders)) = enter_child() else {
        return;
    };
    let _broker = builder.listeners([]).start().await.unwrap();
    orders.recv().await;
}
