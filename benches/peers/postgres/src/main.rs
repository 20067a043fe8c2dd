//! Runs one scenario on another job queue in PostgreSQL, and prints its result as JSON.
//! `corriere-bench job-queue` starts it.

mod awa;
mod floor;
mod graphile;
#[path = "../../../src/driver/order.rs"]
mod order;
mod river;
#[path = "../../../src/measure/job_queue/scenarios.rs"]
mod scenarios;

use ::sqlx;
use anyhow::Result;
use clap::{Parser, ValueEnum};
use sqlx::postgres::PgPoolOptions;

use self::order::Details;
use self::scenarios::{CONNECTIONS, Scenario, measure};

#[derive(Clone, Copy, ValueEnum)]
enum Peer {
    Awa,
    Graphile,
    River,
    Floor,
}

#[derive(Parser)]
struct Arguments {
    peer: Peer,
    scenario: Scenario,
    url: String,
    workers: u32,
}

#[tokio::main]
async fn main() -> Result<()> {
    let Arguments {
        peer,
        scenario,
        url,
        workers,
    } = Arguments::parse();
    let pool = PgPoolOptions::new()
        .max_connections(CONNECTIONS)
        .connect(&url)
        .await?;
    let result = match peer {
        Peer::Awa => measure(awa::Awa::new(&url, workers).await?, scenario, &url).await,
        Peer::Graphile => {
            measure(
                graphile::Graphile::new(pool, scenario, workers).await?,
                scenario,
                &url,
            )
            .await
        }
        Peer::River => {
            measure(
                river::River::new(pool, scenario, workers).await?,
                scenario,
                &url,
            )
            .await
        }
        Peer::Floor => measure(floor::Floor::new(pool).await?, scenario, &url).await,
    };
    println!("{}", result?);
    // The database is discarded, so the workers need no orderly stop.
    std::process::exit(0)
}
