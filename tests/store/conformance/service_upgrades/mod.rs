//! Finishes the work that a service of an earlier release has left in its database or in an export.
//!
//! `tests/store/README.md` says how to add a generation.

mod shop;

use std::fs;
use std::path::Path;

use corriere_tests::admin_client::AdminClient;
use corriere_tests::application_helpers::start_application;
use corriere_tests::databases::Database;
use corriere_tests::nats::Nats;

use self::shop::Shop;
use crate::conformance::fixtures::{unpack, write_if_missing};
use crate::conformance::harness::RUNTIME;

/// The number of the newest fixtures. Commit fc4944f1c wrote generation 1.
const GENERATION: u32 = 1;

/// Calls `finish` with the files of each generation of the fixture `kind`.
fn check(kind: &str, write: impl FnOnce(&Path), mut finish: impl FnMut(&Path)) {
    write_if_missing(kind, GENERATION, write);
    for generation in 1..=GENERATION {
        let directory = tempfile::tempdir().unwrap();
        unpack(kind, generation, directory.path());
        finish(directory.path());
    }
}

fn sqlite_url(directory: &Path) -> String {
    format!("sqlite:{}/shop.db", directory.display())
}

/// Like [`check`], for a fixture that is a dump of a database on `server`.
fn check_dump(kind: &str, server: &Database, shop: impl Fn(&str) -> Shop) {
    let write = |directory: &Path| {
        RUNTIME.block_on(Box::pin(shop(&server.create("written")).leave_work()));
        let dump = server.dump("written");
        // Older versions of `psql` do not know these commands.
        let lines = dump
            .lines()
            .filter(|line| !line.starts_with("\\restrict") && !line.starts_with("\\unrestrict"));
        fs::write(directory.join("dump.sql"), Vec::from_iter(lines).join("\n")).unwrap();
    };
    let mut number = 0;
    check(kind, write, |directory| {
        number += 1;
        let name = format!("restored_{number}");
        let url = server.create(&name);
        server.restore(&name, &directory.join("dump.sql"));
        RUNTIME.block_on(Box::pin(shop(&url).finish_work()));
    });
}

#[test]
fn work_in_a_sqlite_file_is_finished() {
    let shop = |directory: &Path| Shop::with_default_queues(&sqlite_url(directory));
    check(
        "service-sqlite",
        |directory| RUNTIME.block_on(Box::pin(shop(directory).leave_work())),
        |directory| RUNTIME.block_on(Box::pin(shop(directory).finish_work())),
    );
}

#[test]
#[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
fn work_in_a_postgres_dump_is_finished() {
    let server = Database::postgres();
    check_dump("service-postgres", &server, Shop::with_default_queues);
}

#[test]
#[ignore = "needs MariaDB; run `cargo xtask interop`"]
fn work_in_a_mariadb_dump_is_finished() {
    let server = Database::mariadb();
    check_dump("service-mysql", &server, Shop::with_default_queues);
}

/// Only beside another broker does PostgreSQL hold outbox rows and stored retries.
#[test]
#[ignore = "needs PostgreSQL and NATS; run `cargo xtask interop`"]
fn work_in_a_postgres_dump_beside_nats_is_finished() {
    let servers = std::cell::RefCell::new(Vec::new());
    check_dump("service-nats", &Database::postgres(), |url| {
        let nats = Nats::start(1, "");
        let shop = Shop::beside_broker(url, &nats.url());
        servers.borrow_mut().push(nats);
        shop
    });
}

#[test]
fn work_in_an_export_is_finished() {
    let broker = |directory: &Path| {
        format!(
            "[broker]\nname = 'exported'\nadmin = '127.0.0.1:0'\ndata_directory = '{}/queues'",
            directory.display()
        )
    };
    let shop = |directory: &Path| Shop::exported(&sqlite_url(directory), &broker(directory));
    let call = |directory: &Path, request: &str, body: &str| {
        let app = RUNTIME.block_on(Box::pin(start_application(&broker(directory))));
        let (status, answer) = AdminClient::new(&app).call(request, body);
        assert_eq!(status, 200, "{answer}");
        RUNTIME.block_on(app.stop());
        answer
    };

    let write = |directory: &Path| {
        RUNTIME.block_on(Box::pin(shop(directory).leave_work()));
        let export = call(directory, "GET export", "");
        fs::write(directory.join("export.jsonl"), export).unwrap();
        fs::remove_dir_all(directory.join("queues")).unwrap();
    };
    check("service-export", write, |directory| {
        let export = fs::read_to_string(directory.join("export.jsonl")).unwrap();
        call(directory, "POST import", &export);
        RUNTIME.block_on(Box::pin(shop(directory).finish_work()));
    });
}
