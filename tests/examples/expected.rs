//! Expected results, derived from the input files independently of the example's code.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use super::program::workspace;

/// A CSV row, keyed by column name.
pub(crate) type Row = HashMap<String, String>;

pub(crate) fn sample_dir() -> PathBuf {
    workspace().join("examples/order_pipeline/sample")
}

/// Returns the directory of the Northwind orders, which are not part of the repository.
pub(crate) fn northwind_dir() -> PathBuf {
    let folder = std::env::var_os("CORRIERE_ORDERS_DIR");
    folder
        .expect("`CORRIERE_ORDERS_DIR` should name the directory of the Northwind orders")
        .into()
}

pub(crate) fn rows(folder: &Path, file: &str) -> Vec<Row> {
    let mut reader = csv::Reader::from_path(folder.join(file)).unwrap();
    reader.deserialize().map(Result::unwrap).collect()
}

/// Returns the ID and error category of each invalid order listed in the sample's README.
pub(crate) fn invalid_orders() -> Vec<(String, String)> {
    let readme = fs::read_to_string(sample_dir().join("README.md")).unwrap();
    let table = readme
        .lines()
        .skip_while(|line| !line.starts_with("| ---"))
        .skip(1);
    table
        .map(|line| {
            let cells: Vec<_> = line.split('|').map(str::trim).collect();
            (cells[1].to_owned(), cells[2].to_owned())
        })
        .collect()
}

pub(crate) fn invalid_counts_by_category() -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    for (_, reason) in invalid_orders() {
        *counts.entry(reason).or_default() += 1;
    }
    counts
}

pub(crate) fn valid_orders() -> Vec<Row> {
    let invalid_orders = invalid_orders();
    let mut valid = rows(&sample_dir(), "orders.csv");
    for (order, _) in invalid_orders {
        match order.strip_suffix(" (duplicate)") {
            Some(id) => {
                let second = valid.iter().rposition(|row| row["order_id"] == id).unwrap();
                valid.remove(second);
            }
            None => valid.retain(|row| row["order_id"] != order),
        }
    }
    valid
}
