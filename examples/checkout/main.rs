//! An order workflow written as a saga. If an order is cancelled, the saga compensates by undoing
//! the earlier steps.
//!
//! Read `saga.rs` first, and see `README.md`.

mod messages;
mod saga;
mod services;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use corriere::prelude::*;
use corriere::sql::sqlx::{AnyPool, Executor};

use crate::messages::{ORDERS, Order};

const CONFIG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/config.toml");

#[corriere::main]
async fn main() -> anyhow::Result<()> {
    let config = std::env::var("CORRIERE_CONFIG").unwrap_or_else(|_| CONFIG.to_owned());
    let builder = Application::from_config(config)?.before_listeners(async |beans| {
        let pool = beans.get::<AnyPool>()?;
        // If two instances create the tables at the same moment, one instance fails. Its second
        // attempt then finds that the tables exist.
        if pool.execute(services::TABLES).await.is_err() {
            pool.execute(services::TABLES).await?;
        }
        Ok(())
    });
    let app = builder.start().await?;

    if let Some(directory) = std::env::args_os().nth(1) {
        for order in read_orders(Path::new(&directory))? {
            app.template()?.convert_and_send_to(ORDERS, &order).await?;
        }
    }

    Ok(app.run_until_shutdown().await?)
}

/// Reads `orders.csv` and `order_lines.csv`, and skips the rows that are invalid.
fn read_orders(directory: &Path) -> csv::Result<Vec<Order>> {
    #[derive(Deserialize)]
    struct OrderRow {
        order_id: i64,
        email: String,
        total: f64,
    }

    #[derive(Deserialize)]
    struct LineRow {
        order_id: i64,
        product: String,
        quantity: u32,
    }

    let mut orders = BTreeMap::new();
    for OrderRow {
        order_id,
        email,
        total,
    } in csv::Reader::from_path(directory.join("orders.csv"))?
        .deserialize()
        .flatten()
    {
        let cents = (total * 100.0).round() as i64;
        orders.insert(
            order_id,
            Order {
                order_id,
                email,
                cents,
                products: BTreeMap::new(),
            },
        );
    }

    for LineRow {
        order_id,
        product,
        quantity,
    } in csv::Reader::from_path(directory.join("order_lines.csv"))?
        .deserialize()
        .flatten()
    {
        if let Some(order) = orders.get_mut(&order_id) {
            *order.products.entry(product).or_default() += i64::from(quantity);
        }
    }

    Ok(orders.into_values().collect())
}
