//! The order that every JSON message carries. The PostgreSQL peers include this module with
//! `#[path]`, and the Spring driver reads the same file.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

static SAMPLE: LazyLock<Details> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../order.json")).expect("order.json is an order")
});

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Details {
    order_id: u32,
    order_date: String,
    shipped_date: Option<String>,
    company: String,
    contact_name: String,
    email: String,
    ship_name: String,
    ship_address: String,
    ship_city: String,
    ship_postal_code: String,
    ship_country: String,
    freight: f64,
    total: f64,
    lines: Vec<Line>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Line {
    product: String,
    unit_price: f64,
    quantity: u32,
    discount: f64,
}

impl Details {
    pub(crate) fn sample() -> Self {
        SAMPLE.clone()
    }

    pub(crate) fn is_intact(&self) -> bool {
        *self == *SAMPLE
    }
}
