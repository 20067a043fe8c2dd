//! Each listener has one mistake, which must cause exactly one error.
use corriere::prelude::*;

#[derive(Deserialize)]
struct Order {}

struct NoPayload;

#[jms_listener(queue = "events")]
impl NoPayload {
    #[jms_handler]
    async fn first(&self, _message: Message) {}
}

struct SamePayload;

#[jms_listener(queue = "events")]
impl SamePayload {
    #[jms_handler]
    async fn first(&self, _order: Order) {}

    #[jms_handler]
    async fn second(&self, _order: Order) {}
}

struct TwoDefaults;

#[jms_listener(queue = "events")]
impl TwoDefaults {
    #[jms_handler(default)]
    async fn first(&self) {}

    #[jms_handler(default)]
    async fn second(&self) {}
}

struct UnknownKey;

#[jms_listener(queue = "events")]
impl UnknownKey {
    #[jms_handler(kind = "a")]
    async fn first(&self) {}
}

struct Batched;

#[jms_listener(queue = "events")]
impl Batched {
    #[jms_handler]
    async fn first(&self, _orders: Batch<Order>) {}
}

fn main() {}
