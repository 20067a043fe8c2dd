use corriere::prelude::*;

#[jms_listener(queue = "orders", timeout = "soon")]
async fn invalid_duration(_order: String) {}

#[jms_listener(queue = "orders", rate_limit)]
async fn missing_list(_order: String) {}

#[jms_listener(queue = "orders", circuit_breaker())]
async fn empty_list(_order: String) {}

#[jms_listener(queue = "orders", retries = 3)]
async fn flat_key(_order: String) {}

#[jms_listener(queue = "orders", idempotent(key))]
async fn missing_value(_order: String) {}

#[jms_listener(queue = "orders", error_handler = on_error)]
async fn handler_is_not_a_name(_order: String) {}

#[jms_listener(queue = "orders", middleware = [Stopwatch])]
async fn middleware_is_not_a_name(_order: String) {}

fn main() {}
