//! Each listener has one mistake, which must cause exactly one error.
use corriere::prelude::*;

#[jms_listener(queue = "orders")]
async fn wrapper_type(order: String, tenant: Header<String>) {
    println!("{order} {}", *tenant);
}

#[jms_listener(queue = "orders")]
async fn unquoted_name(#[header(tenant)] _tenant: String) {}

#[jms_listener(queue = "orders")]
async fn two_names(#[header("a")] #[header("b")] _tenant: String) {}

#[jms_listener(queue = "orders")]
async fn unsupported_type(#[header("tenant")] _tenant: Vec<String>) {}

fn main() {}
