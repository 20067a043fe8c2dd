//! Compares each feature with its floor, which is the least that the same work can cost.

mod database;
mod listeners;
mod operator;
mod site;
mod table;
mod templates;

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Map, Value};

use self::site::{Place, Site};
use self::table::{ROWS, Row};
use crate::databases::Database;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Measure only the rows whose name contains one of these texts.
    #[arg(long)]
    only: Vec<String>,
    /// Measure only on this kind of broker.
    #[arg(long)]
    on: Option<Place>,
    /// Leave out the input that is ten times as large.
    #[arg(long)]
    small: bool,
}

pub(super) async fn measure(options: &Options, directory: &Path) -> Result<Value> {
    let database = Database::postgres();
    let sizes = [("small", 1), ("large", 10)];
    let sizes = if options.small { &sizes[..1] } else { &sizes };
    let mut results = Map::new();
    eprintln!(
        "{:<76} {:<9} {:>7} {:>7} {:>6}",
        "", "on", "small", "large", "floor"
    );
    for row in ROWS {
        if !options.only.is_empty() && !options.only.iter().any(|it| row.name.contains(it)) {
            continue;
        }
        for &place in row.places {
            if options.on.is_some_and(|on| on != place) {
                continue;
            }
            let site = Site {
                place,
                database: &database,
                directory,
            };
            let Row { name, floor, .. } = *row;
            let on = format!("{place:?}").to_lowercase();
            let mut columns = String::new();
            for (size, factor) in sizes {
                let figure = (row.measure)(site, row.size * factor).await;
                let figure = figure.with_context(|| format!("cannot measure `{name}` on {on}"))?;
                write!(columns, " {figure:>7.2}")?;
                results.insert(format!("{name} ({on}, {size})"), figure.into());
            }
            eprintln!("{name:<76} {on:<9}{columns:<16} {floor:>6}");
        }
    }
    Ok(results.into())
}
