//! All forms of `#[corriere::bean]` compile in a crate that forbids unsafe code.
#![forbid(unsafe_code)]
#![deny(warnings)]
#![deny(missing_docs)]
#![allow(
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    missing_docs,
    missing_debug_implementations,
    unused_qualifications,
    unreachable_pub,
    reason = "the program imitates user code"
)]

use corriere::prelude::*;
use corriere::templates::MessageConverter;

/// Pool settings.
#[derive(Debug, Deserialize)]
pub struct PoolConfig {
    /// The URL to connect to.
    pub url: String,
}

/// A pool of connections.
#[derive(Debug)]
pub struct Pool(pub String);

#[corriere::bean(type = "pool", close = "close")]
async fn connect(config: PoolConfig) -> Result<Pool, std::io::Error> {
    Ok(Pool(config.url))
}

impl Pool {
    /// Closes the pool.
    pub async fn close(&self) {}
}

type Renamed = Bean<Pool>;
type Outcome = Result<Clerk, Box<dyn std::error::Error + Send + Sync>>;

/// A bean with dependencies.
#[derive(Debug)]
pub struct Clerk;

#[corriere::bean(type = "clerk")]
fn clerk(
    template: Bean<JmsTemplate>,
    #[bean("other")] pool: Renamed,
    PoolConfig { url }: PoolConfig,
    converter: Bean<dyn MessageConverter>,
    _unused: Bean<String>,
) -> Outcome {
    drop((template, pool, url, converter));
    Ok(Clerk)
}

/// A bean with a fallible close method.
#[derive(Debug)]
pub struct Mailer;

#[corriere::bean(type = "mailer", close = "hang_up")]
impl Mailer {
    /// Creates a mailer.
    pub const fn new() -> Self {
        Self
    }

    /// Closes the connection.
    pub fn hang_up(&self) -> Result<u8, std::io::Error> {
        Ok(1)
    }
}

#[jms_listener(queue = "a")]
async fn on_order(_order: String, #[bean("pool")] pool: Bean<Pool>, other: Renamed) {
    drop((pool, other));
}

#[jms_listener(queue = "b")]
fn blocking(#[bean("pool")] pool: Bean<Pool>, converter: Bean<dyn MessageConverter>) {
    drop((pool, converter));
}

fn main() {
    let [order, first, second] = on_order::DEF.beans else {
        panic!()
    };
    assert_eq!(
        (order.name, order.bean, order.requests.len()),
        (Some("order"), None, 0)
    );
    assert_eq!(
        (first.name, first.bean, first.requests.len()),
        (Some("pool"), Some("pool"), 1)
    );
    assert_eq!(
        (second.name, second.bean, second.requests.len()),
        (Some("other"), None, 1)
    );
    assert_eq!(blocking::DEF.bean_requests().count(), 2);
}
