struct Order;

#[corriere::saga(key = id)]
impl Order {
    #[start(queue = "a")]
    async fn start_with_self(&self, _id: u64) -> Self {
        Self
    }

    #[start(queue = "a")]
    async fn start_without_state(_id: u64) {}

    #[on(queue = "a")]
    async fn without_self(_id: u64) {}

    #[on(queue = "a")]
    async fn consumes_self(self, _id: u64) {}

    #[on(queue = "a")]
    fn not_async(&mut self, _id: u64) {}

    #[on(concurrency = "2")]
    async fn settings_without_destination(&mut self, _id: u64) {}

    #[on(queue = "a")]
    async fn returns_state(&mut self, _id: u64) -> Self {
        Self
    }

    #[missing(queue = "a")]
    async fn missing_with_self(&mut self, _id: u64) {}

    #[on(queue = "a")]
    #[timeout]
    async fn two_roles(&mut self) {}

    #[timeout(queue = "a")]
    async fn timeout_with_queue(&mut self) {}

    #[timeout(after_completion)]
    async fn late_timeout(&mut self) {}
}

#[corriere::saga(key = id)]
impl Order {
    #[start(queue = "a")]
    async fn first_start(_id: u64) -> Self {
        Self
    }

    #[start(queue = "b")]
    async fn second_start(_id: u64) -> Self {
        Self
    }
}

#[corriere::saga(key = id)]
impl Order {
    #[start(queue = "a")]
    async fn without_payload() -> Self {
        Self
    }
}

#[corriere::saga(key = id)]
impl Order {
    #[on]
    async fn without_destination(&mut self, _id: u64) {}
}

#[corriere::saga(key = id)]
impl Order {
    #[on(queue = "a")]
    async fn paid(&mut self, _id: u64) {}

    #[on(queue = "a")]
    async fn same_queue(&mut self, _id: u32) {}
}

fn main() {}
