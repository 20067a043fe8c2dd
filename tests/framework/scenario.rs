//! Runs scenarios on every supported database.

/// Generates the tests `on_sqlite::NAME`, `on_postgres::NAME` and `on_mariadb::NAME` for each
/// listed function. The function gets the URL of an empty database. On PostgreSQL, the URL ends
/// with `postgres_options`.
macro_rules! on_each_database {
    (postgres_options = $options:literal; $($name:ident,)*) => {
        on_each_database!(@tests $options; $($name = super::$name,)*);
    };
    (postgres_options = $options:literal; $($module:ident::$name:ident,)*) => {
        on_each_database!(@tests $options; $($name = super::$module::$name,)*);
    };
    (@tests $options:literal; $($name:ident = $scenario:expr,)*) => {
        mod on_sqlite {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                let directory = tempfile::tempdir().unwrap();
                // The application must create the missing directory.
                let url = format!("sqlite:{}/new/test.db", directory.path().display());
                Box::pin($scenario(&url)).await;
            })*
        }

        mod on_postgres {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs PostgreSQL; run `cargo xtask test-framework`"]
            async fn $name() {
                let url = corriere_tests::databases::Database::shared_postgres().create_unique();
                Box::pin($scenario(&(url + $options))).await;
            })*
        }

        mod on_mariadb {
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "needs MariaDB; run `cargo xtask interop` and `release-check slow`"]
            async fn $name() {
                let url = corriere_tests::databases::Database::shared_mariadb().create_unique();
                Box::pin($scenario(&url)).await;
            })*
        }
    };
}
