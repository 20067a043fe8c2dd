//! Queues in PostgreSQL: reached directly, through a pooler, or at an address that moves to a replica.

use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::{env, fs};

use corriere_tests::databases::{Database, PASSWORD};
use corriere_tests::free_port;
use corriere_tests::process::KillOnDrop;
use tempfile::TempDir;

use super::{Deployment, Fault, wait_for_port};
use crate::service_suite::network::{Network, ports_in};
use crate::service_suite::scenario::{Broker, Scenario};

pub(crate) fn postgres() -> impl Deployment {
    Server { database: start_database(), pooler: None }
}

pub(crate) fn pgbouncer() -> impl Deployment {
    let database = start_database();
    Server { pooler: Some(PgBouncer::start(database.port())), database }
}

pub(crate) fn promoted_replica() -> impl Deployment {
    let primary = start_database();
    let address = Network::start(&[primary.port()]);
    Replicated { port: ports_in(&address.reroute(&primary.url()))[0], address, primary }
}

/// Starts a server with room for the instances of all scenarios.
pub(crate) fn start_database() -> Database {
    let mut database = Database::postgres();
    // The machine does not crash, and a slow fsync could outlast the short leases.
    for setting in ["max_connections = 600", "fsync = off"] {
        database.execute("postgres", &format!("ALTER SYSTEM SET {setting}"));
    }
    database.restart();
    database
}

/// Creates the scenario's database, and returns its connection URL with `port`.
fn create(database: &Database, scenario: &Scenario, port: u16) -> String {
    let url =
        database.create(&scenario.name).replace(&format!(":{}/", database.port()), &format!(":{port}/"));
    format!("{url}?postgres.lease={}", scenario.lease_millis())
}

struct Server {
    pooler: Option<PgBouncer>,
    database: Database,
}

impl Deployment for Server {
    fn broker(&self) -> Broker {
        Broker::Postgres
    }

    fn prepare(&self, scenario: &Scenario) -> String {
        create(
            &self.database,
            scenario,
            self.pooler.as_ref().map_or(self.database.port(), |pooler| pooler.port),
        )
    }

    fn database(&self) -> Option<&Database> {
        Some(&self.database)
    }

    fn begin(&mut self, _: Fault) {
        self.database.stop();
    }

    fn end(&mut self, _: Fault) {
        self.database.start();
    }
}

/// A pooler in transaction mode, with its default of 20 server connections for each database.
struct PgBouncer {
    port: u16,
    _process: KillOnDrop,
    _directory: TempDir,
}

impl PgBouncer {
    fn start(server_port: u16) -> Self {
        let program =
            env::var_os("CORRIERE_PGBOUNCER").expect("CORRIERE_PGBOUNCER must name PgBouncer 1.21 or later");
        let (port, directory) = (free_port(), tempfile::tempdir().unwrap());
        let config = format!(
            "[databases]\n* = host=127.0.0.1 port={server_port} user=corriere password={PASSWORD}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\nauth_type = any\n\
             pool_mode = transaction\nmax_prepared_statements = 200\nmax_client_conn = 600\nserver_login_retry = 1\n\
             ignore_startup_parameters = extra_float_digits\n"
        );
        let file = directory.path().join("pgbouncer.ini");
        fs::write(&file, config).unwrap();
        let mut command = Command::new(program);
        // It refuses to run as root.
        if file.metadata().unwrap().uid() == 0 {
            command.args(["-u", "nobody"]);
        }
        let process = KillOnDrop(command.arg(file).stderr(Stdio::null()).spawn().unwrap());
        wait_for_port(port);
        Self { port, _process: process, _directory: directory }
    }
}

/// A primary that goes silent, and never closes its connections. Its address then leads to a promoted replica.
struct Replicated {
    address: Network,
    port: u16,
    primary: Database,
}

impl Deployment for Replicated {
    fn broker(&self) -> Broker {
        Broker::Postgres
    }

    fn prepare(&self, scenario: &Scenario) -> String {
        create(&self.primary, scenario, self.port)
    }

    fn database(&self) -> Option<&Database> {
        Some(&self.primary)
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::Silence]
    }

    fn begin(&mut self, _: Fault) {
        self.address.set_silent(true);
    }

    fn end(&mut self, _: Fault) {
        // Like a synchronous replica, this one has every commit that a client has seen.
        let replica = self.primary.start_replica();
        assert_eq!(replica.execute("postgres", "SELECT pg_promote()"), "t");
        self.address.fail_over(replica.port());
        self.primary = replica;
    }
}
