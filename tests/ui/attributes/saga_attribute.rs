#[corriere::saga(key = id)]
struct NotAnImpl;

struct Order;

#[corriere::saga(key = "id")]
impl Order {}

#[corriere::saga(key = id, header = "id")]
impl Order {}

#[corriere::saga(key = id, upgrade_from = [Old])]
impl Order {}

#[corriere::saga(key = id, name = "order.v2")]
impl Order {}

#[corriere::saga(key = id)]
impl Order {}

#[corriere::saga]
impl Order {
    #[start(queue = "orders")]
    async fn without_key(_id: u64) -> Self {
        Self
    }
}

fn main() {}
