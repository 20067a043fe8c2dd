use corriere::prelude::*;

#[jms_listener(queue = "orders", batch = 10)]
async fn value_instead_of_list(_orders: Batch<String>) {}

#[jms_listener(queue = "orders", batch_size = 10)]
async fn flat_key(_orders: Batch<String>) {}

#[jms_listener(queue = "orders", batch(sise = 10))]
async fn misspelled_key(_orders: Batch<String>) {}

#[jms_listener(queue = "orders", batch(size = 10, size = 20))]
async fn repeated_key(_orders: Batch<String>) {}

#[jms_listener(queue = "orders", batch(linger = 50))]
async fn linger_without_unit(_orders: Batch<String>) {}

fn main() {}
