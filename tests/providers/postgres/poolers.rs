//! Behind a pooler in transaction mode, the defaults work or the error names a setting.

use corriere_tests::log_capture::LogCapture;
use corriere_tests::pgbouncer::PgBouncer;

use super::*;

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer; run `cargo xtask release-check slow`"]
async fn queues_work_behind_a_pooler_and_warn_that_they_poll() {
    let pooler = PgBouncer::start(shared_postgres(), "");
    let (schema, (log, _guard)) = (Schema("pooled"), LogCapture::capture());
    let (container, calls) = listen(&schema.process_at(&pooler.url(), ""), "", "1");
    wait_until("the warning names the setting", || {
        log.lines_with("postgres.listen=false") == 1
    })
    .await;
    send(&schema.process_at(&pooler.url(), ""), ["polled"]).await;
    assert_eq!(calls.wait_for(1).await, [first("polled")]);
    or_timeout(container.stop()).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL and PgBouncer; run `cargo xtask release-check slow`"]
async fn errors_name_the_setting_that_a_pooler_lacks() {
    const UNPREPARED: &str =
        "max_prepared_statements = 0\nignore_startup_parameters = extra_float_digits";
    let pooler = PgBouncer::start(shared_postgres(), UNPREPARED);
    let factory = Schema("unprepared")
        .process_at(&pooler.url(), "")
        .factory("");
    let error = factory.create_connection().await.unwrap_err().to_string();
    assert!(error.contains("max_prepared_statements"), "{error}");

    for (settings, missing) in [
        ("", "ignore_startup_parameters"),
        (UNPREPARED, "max_prepared_statements"),
    ] {
        let pooler = PgBouncer::start(shared_postgres(), settings);
        let builder = ::corriere::Application::without_config()
            .listeners([])
            .set("data_sources.db.url", pooler.url());
        let error = or_timeout(builder.start()).await.unwrap_err().to_string();
        assert!(error.contains(missing), "{error}");
    }
}
