//! Each listener has one mistake, which must cause exactly one error.
use corriere::prelude::*;

#[derive(Deserialize)]
struct Order {}

#[jms_listener(queue = "orders")]
async fn on_order(_order: Valid<Order>) {}

fn main() {}
