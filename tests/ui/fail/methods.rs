//! Each listener has one mistake, which must cause exactly one error.
use corriere::prelude::*;

struct Shop;

#[jms_listeners]
impl Shop {
    #[jms_listener(queue = "orders")]
    async fn mutable(&mut self) {}
}

#[jms_listeners]
impl Shop {}

#[jms_listeners]
async fn not_a_block() {}

#[jms_listener]
impl Shop {
    #[jms_listener(queue = "orders")]
    async fn singular_attribute(&self, #[header] _tenant: String) {}
}

struct Generic<T>(T);

#[jms_listeners]
impl<T> Generic<T> {
    #[jms_listener(queue = "orders")]
    async fn generic(&self) {}
}

trait Listens {
    fn on_order(&self);
}

#[jms_listeners]
impl Listens for Shop {
    #[jms_listener(queue = "orders")]
    fn on_order(&self) {}
}

fn main() {}
