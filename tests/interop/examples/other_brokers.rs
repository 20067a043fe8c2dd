//! Runs the unchanged examples on NATS JetStream, Kafka and PostgreSQL.

use corriere_tests::databases::Database;
use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;

use crate::examples::checkout::check_out_on;
use crate::examples::data_set::DataSet;
use crate::examples::distributed::DistributedRun;

#[test]
#[ignore = "needs NATS, and the Northwind orders in `CORRIERE_ORDERS_DIR`"]
fn every_northwind_order_gets_its_email_on_nats() {
    let nats = Nats::start(1, "");
    DistributedRun::start(&nats.url(), DataSet::northwind(), 1).finish();
}

#[test]
#[ignore = "needs Kafka, and the Northwind orders in `CORRIERE_ORDERS_DIR`"]
fn every_northwind_order_gets_its_email_on_kafka() {
    DistributedRun::start(
        &Kafka::shared().url_for("pipeline.{destination}"),
        DataSet::northwind(),
        1,
    )
    .finish();
}

#[test]
#[ignore = "needs PostgreSQL, and the Northwind orders in `CORRIERE_ORDERS_DIR`"]
fn every_northwind_order_gets_its_email_on_postgres() {
    let database = Database::postgres();
    DistributedRun::start(&database.url(), DataSet::northwind(), 1).finish();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS and PostgreSQL; run `cargo xtask interop`"]
async fn checkout_saga_completes_on_nats() {
    let nats = Nats::start(1, "");
    Box::pin(check_out_on(&nats.url())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka and PostgreSQL; run `cargo xtask interop`"]
async fn checkout_saga_completes_on_kafka() {
    Box::pin(check_out_on(
        &Kafka::shared().url_for("checkout.{destination}"),
    ))
    .await;
}
