//! Conformance tests for message stores, and failure tests for the SQL store.
//!
//! The conformance tests run against the journal store, the replicated store, and the SQL store on
//! each supported database. The SQL store is tested with and without its local journal.

#![cfg(unix)]

mod application;
mod backups;
mod broker_state;
mod changed_subscriptions;
mod cluster;
mod contents;
mod contract;
mod damage;
mod fixtures;
mod harness;
mod histories;
mod journaled;
mod operations;
mod outages;
mod schema_versions;
mod service_upgrades;
mod takeover;
mod upgrades;

use corriere_tests::databases::Database;

use crate::conformance::harness::Backend;

fn run_suite(mut create: impl FnMut(&str) -> Backend) {
    for (name, scenario) in contract::SCENARIOS {
        println!("scenario: {name}");
        scenario(&create(name));
    }
}

#[test]
fn journal_passes_the_conformance_suite() {
    run_suite(|_| Backend::journal());
}

#[test]
fn replicated_store_passes_the_conformance_suite() {
    run_suite(|_| Backend::replicated());
}

#[test]
fn sqlite_passes_the_conformance_suite() {
    run_suite(|_| Backend::sqlite());
}

#[test]
fn journaled_sqlite_passes_the_conformance_suite() {
    run_suite(|_| Backend::sqlite().journaled());
}

/// Defines the tests that run against a database server. Each test starts its own server and runs
/// several scenarios against it.
macro_rules! server_tests {
    ($server:ident) => {
        mod $server {
            use super::*;

            #[test]
            #[ignore = "needs a database server; run `cargo xtask interop`"]
            fn passes_the_conformance_suite() {
                let server = Database::$server();
                run_suite(|name| Backend::sql(server.create(&format!("direct_{name}"))));
                histories::matches_the_journal(&Backend::sql(server.url()).journaled());
            }

            #[test]
            #[ignore = "needs a database server; run `cargo xtask interop`"]
            fn recovers_from_outages_and_reports_startup_errors() {
                let mut server = Database::$server();
                outages::interrupted_commit_takes_effect_exactly_once(&server);
                outages::standby_takes_over_from_a_master_that_is_cut_off_while_it_holds_the_lock(
                    &server,
                );
                application::startup_errors_name_the_cause_but_not_the_password(&server);
                application::sends_time_out_during_an_outage_unless_the_store_is_journaled(
                    &mut server,
                );
            }

            #[test]
            #[ignore = "needs a database server; run `cargo xtask interop`"]
            fn loses_no_message_when_the_master_is_killed_or_paused_or_the_database_crashes() {
                takeover::run(&mut Database::$server());
            }
        }
    };
}

server_tests!(postgres);
server_tests!(mariadb);
