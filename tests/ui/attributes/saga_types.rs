//! Each saga has one mistake, which must cause exactly one error.
use corriere::prelude::*;

#[derive(Deserialize)]
struct Order {
    id: u64,
}

struct PlainOrder {
    id: u64,
}

#[derive(Serialize, Deserialize)]
struct PayloadSecond;

#[corriere::saga(key = id)]
impl PayloadSecond {
    #[start(queue = "a")]
    async fn placed(_headers: Headers, _order: Order) -> Self {
        Self
    }
}

#[derive(Serialize, Deserialize)]
struct PayloadWithoutKey;

#[corriere::saga(key = id)]
impl PayloadWithoutKey {
    #[start(queue = "a")]
    async fn placed(_number: u64) -> Self {
        Self
    }
}

#[derive(Serialize, Deserialize)]
struct PayloadWithoutDerive;

#[corriere::saga(key = id)]
impl PayloadWithoutDerive {
    #[start(queue = "a")]
    async fn placed(_order: PlainOrder) -> Self {
        Self
    }
}

#[derive(Serialize, Deserialize)]
struct BatchWithKeyField;

#[corriere::saga(key = id)]
impl BatchWithKeyField {
    #[start(queue = "a")]
    async fn placed(_orders: Batch<Order>) -> Self {
        Self
    }
}

#[derive(Serialize, Deserialize)]
struct BatchWithKeyHeader;

#[corriere::saga(key = id)]
impl BatchWithKeyHeader {
    #[start(queue = "a")]
    async fn placed(_order: Order) -> Self {
        Self
    }

    #[on(queue = "b", header = "id")]
    async fn changed(&mut self, _orders: Batch<Order>) {}
}

#[derive(Serialize, Deserialize)]
struct TimeoutPayloadSecond;

#[corriere::saga(key = id)]
impl TimeoutPayloadSecond {
    #[start(queue = "a")]
    async fn placed(_order: Order) -> Self {
        Self
    }

    #[timeout]
    async fn overdue(&mut self, _headers: Headers, _order: Order) {}
}

#[derive(Serialize, Deserialize)]
struct StartWithoutState;

#[corriere::saga(key = id)]
impl StartWithoutState {
    #[start(queue = "a")]
    async fn placed(_order: Order) -> bool {
        true
    }
}

struct StateWithoutDerives;

#[corriere::saga(key = id)]
impl StateWithoutDerives {
    #[start(queue = "a")]
    async fn placed(_order: Order) -> Self {
        Self
    }

    #[on(queue = "b")]
    async fn changed(&mut self, _order: Order) {}
}

#[derive(Serialize)]
struct StateWithoutDeserialize;

#[corriere::saga(key = id)]
impl StateWithoutDeserialize {
    #[start(queue = "a")]
    async fn placed(_order: Order) -> Self {
        Self
    }
}

#[derive(Deserialize)]
enum Event {
    Placed(Order),
    Paid(Order),
}

#[derive(Serialize, Deserialize)]
struct VariantWithoutMethod;

#[corriere::saga(queue = "a", key = id)]
impl VariantWithoutMethod {
    #[start(Event::Placed)]
    async fn placed(_order: Order) -> Self {
        Self
    }
}

#[derive(Serialize, Deserialize)]
struct KeyOfAnotherType;

#[corriere::saga(queue = "a", key = id, key_type = u32)]
impl KeyOfAnotherType {
    #[start]
    async fn placed(_order: Order) -> Self {
        Self
    }
}

fn main() {}
