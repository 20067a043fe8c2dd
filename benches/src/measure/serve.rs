//! Runs a broker that external benchmark clients can connect to.

use std::sync::Arc;

use corriere::openwire::acceptor::{Acceptor, AcceptorOptions};
use serde_json::json;

use super::broker::BenchBroker;
use crate::arguments::MeasureArgs;
use crate::error::BenchError;

/// Starts a persistent broker, prints its URL and runs until the process is killed.
pub(super) async fn serve(args: &MeasureArgs) -> Result<(), BenchError> {
    let running = BenchBroker::start(&args.directory).await?;
    let options =
        AcceptorOptions { broker_name: running.broker().name().into(), ..AcceptorOptions::default() };
    let acceptor = Acceptor::bind("tcp://127.0.0.1:0", Arc::new(running.broker().clone()), options).await?;
    println!("{}", json!({ "peer": "corriere", "url": acceptor.url() }));
    std::future::pending().await
}
