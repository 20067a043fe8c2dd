//! The orders that a test of an example processes.

use std::path::PathBuf;

use crate::examples::expected::{
    Row, invalid_orders, northwind_dir, rows, sample_dir, valid_orders,
};

/// A directory with `orders.csv` and `order_lines.csv`.
pub(crate) struct DataSet {
    pub(crate) folder: PathBuf,
    pub(crate) valid: Vec<Row>,
    pub(crate) invalid_count: usize,
}

impl DataSet {
    pub(crate) fn sample() -> Self {
        Self {
            folder: sample_dir(),
            valid: valid_orders(),
            invalid_count: invalid_orders().len(),
        }
    }

    pub(crate) fn northwind() -> Self {
        let folder = northwind_dir();
        Self {
            valid: rows(&folder, "orders.csv"),
            folder,
            invalid_count: 0,
        }
    }
}
