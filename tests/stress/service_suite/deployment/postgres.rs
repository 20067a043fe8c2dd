//! Queues in PostgreSQL: reached directly, through a pooler, or at an address that moves to a
//! replica.

use corriere_tests::databases::Database;
use corriere_tests::pgbouncer::PgBouncer;

use super::{Deployment, Fault};
use crate::service_suite::network::{Network, ports_in};
use crate::service_suite::scenario::{Broker, Scenario};

pub(crate) fn postgres() -> impl Deployment {
    Server {
        database: start_database(),
        pooler: None,
    }
}

pub(crate) fn pgbouncer() -> impl Deployment {
    let database = start_database();
    let pooler = PgBouncer::start(&database, "ignore_startup_parameters = extra_float_digits");
    Server {
        pooler: Some(pooler),
        database,
    }
}

pub(crate) fn promoted_replica() -> impl Deployment {
    let primary = start_database();
    let address = Network::start(&[primary.port()]);
    Replicated {
        port: ports_in(&address.reroute(&primary.url()))[0],
        address,
        primary,
    }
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
    let url = database
        .create(&scenario.name)
        .replace(&format!(":{}/", database.port()), &format!(":{port}/"));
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
            self.pooler
                .as_ref()
                .map_or(self.database.port(), PgBouncer::port),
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

/// A primary that goes silent, and never closes its connections. Its address then leads to a
/// promoted replica.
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
        &[Fault::Failover]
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
