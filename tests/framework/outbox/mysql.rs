//! Tests a service's startup and login on MySQL and MariaDB.

use corriere::observability::HealthStatus;
use corriere_tests::client_helpers::{or_timeout, wait_until};
use corriere_tests::databases::Database;
use corriere_tests::log_capture::LogCapture;

use super::brokers::{wait_for_readiness, with_database_url};

/// Starts a service whose queues are in `database`, which is unusable until `repair` has run.
async fn startup_waits(database: &mut Database, cause: &str, repair: impl FnOnce(&mut Database)) {
    let (log, _guard) = LogCapture::capture();
    let mut startup = Box::pin(with_database_url(&database.url()).start());
    tokio::select! {
        result = &mut startup => panic!("startup has not waited: {:?}", result.err()),
        () = wait_until(cause, || log.text().contains(cause)) => {}
    }

    repair(database);
    let app = or_timeout(startup).await.unwrap();
    let template = app.template().unwrap();
    template.convert_and_send_to("orders", &1).await.unwrap();
    app.stop().await;
}

async fn startup_waits_while_set(database: &mut Database, variable: &str, cause: &str) {
    database.execute("mysql", &format!("SET GLOBAL {variable} = ON"));
    let repair = |database: &mut Database| {
        let reset = format!("SET GLOBAL {variable} = OFF, GLOBAL read_only = OFF");
        database.execute("mysql", &reset);
    };
    startup_waits(database, cause, repair).await;
}

#[tokio::test]
#[ignore = "needs MariaDB; run `cargo xtask interop`"]
async fn startup_waits_for_a_stopped_or_read_only_mariadb() {
    let mut database = Database::mariadb();
    database.stop();
    startup_waits(&mut database, "Connection refused", Database::start).await;
    startup_waits_while_set(&mut database, "read_only", "read-only").await;
}

#[tokio::test]
#[ignore = "needs MySQL; run `cargo xtask release-check mysql`"]
async fn startup_waits_for_an_offline_or_super_read_only_mysql_8() {
    let mut database = Database::mysql();
    startup_waits_while_set(&mut database, "offline_mode", "offline").await;
    // Only a privileged user gets an error that names this variable.
    database.execute("mysql", "GRANT SUPER ON *.* TO corriere");
    startup_waits_while_set(&mut database, "super_read_only", "--super-read-only").await;
}

/// A restart empties the cache of passwords. The next login without TLS must encrypt its password.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MySQL; run `cargo xtask release-check mysql`"]
async fn login_without_tls_works_after_a_restart_of_mysql_8() {
    let mut database = Database::mysql();
    let url = database.url() + "?ssl-mode=disabled";
    let app = with_database_url(&url).start().await.unwrap();
    database.restart();

    let template = app.template().unwrap();
    template.convert_and_send_to("orders", &1).await.unwrap();
    wait_for_readiness(&app, HealthStatus::Up).await;
    app.stop().await;
}
