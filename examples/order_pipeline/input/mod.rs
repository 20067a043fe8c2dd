//! Reads the CSV files of orders and order lines, and joins each order with its line items.

mod error;
mod header;
mod notation;
mod rows;
mod scanner;

use std::collections::HashMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub(crate) use self::error::InputError;
pub(crate) use self::notation::{Notation, Unreadable};
use self::rows::{Location, Record};

/// An unvalidated order with its lines: the payload of a message on the `orders` queue.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RawOrder {
    pub order_id: String,
    /// The pass over the input that produced this entry, starting at 1. `--repeat` sets the number
    /// of passes.
    pub round: u32,
    /// The source file and line, such as `orders.csv:17`.
    pub location: String,
    /// The order's CSV row, or `None` if the line items refer to an order that does not exist.
    pub record: Option<OrderRecord>,
    pub lines: Vec<LineRecord>,
    /// If this order is a duplicate, the file and line of the earlier order with the same ID.
    pub duplicate_of: Option<String>,
    /// How the input writes its dates and numbers.
    #[serde(default, skip_serializing_if = "Notation::is_default")]
    pub notation: Notation,
}

impl RawOrder {
    pub(crate) fn in_round(&self, round: u32) -> Self {
        Self {
            round,
            ..self.clone()
        }
    }

    /// Returns whether this entry holds nothing but empty rows of a sheet.
    pub(crate) fn is_empty(&self) -> bool {
        self.record.iter().all(|it| *it == OrderRecord::default())
            && self.lines.iter().all(|it| *it == LineRecord::default())
    }
}

/// A row of `orders.csv`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct OrderRecord {
    pub order_id: String,
    pub order_date: String,
    pub shipped_date: String,
    pub company: String,
    pub contact_name: String,
    pub email: String,
    pub ship_name: String,
    pub ship_address: String,
    pub ship_city: String,
    pub ship_region: String,
    pub ship_postal_code: String,
    pub ship_country: String,
    pub freight: String,
    pub total: String,
}

impl Record for OrderRecord {
    const COLUMNS: &[&str] = &[
        "order_id",
        "order_date",
        "shipped_date",
        "company",
        "contact_name",
        "email",
        "ship_name",
        "ship_address",
        "ship_city",
        "ship_region",
        "ship_postal_code",
        "ship_country",
        "freight",
        "total",
    ];
}

/// A row of `order_lines.csv`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LineRecord {
    pub order_id: String,
    pub product: String,
    pub unit_price: String,
    pub quantity: String,
    pub discount: String,
}

impl Record for LineRecord {
    const COLUMNS: &[&str] = &["order_id", "product", "unit_price", "quantity", "discount"];
}

/// Reads both files and returns one `RawOrder` per order row. If order lines refer to an unknown
/// order ID, an extra `RawOrder` is appended for that ID so that validation can report the error.
pub(crate) fn read(orders: &Path, lines: &Path) -> Result<Vec<RawOrder>, InputError> {
    let lines = rows::read::<LineRecord>(lines)?;
    let orders = rows::read::<OrderRecord>(orders)?;
    let notation = notation(&orders, &lines);

    let mut lines_by_order = HashMap::<String, (Location, Vec<LineRecord>)>::new();
    for (location, line) in lines {
        let (_, lines) = lines_by_order
            .entry(line.order_id.trim().to_owned())
            .or_insert_with(|| (location, Vec::new()));
        lines.push(line);
    }

    let mut entries = Vec::new();
    let mut locations = HashMap::<String, String>::new();
    for (location, record) in orders {
        let order_id = record.order_id.trim().to_owned();
        let location = location.to_string();
        let duplicate_of = locations.get(&order_id).cloned();
        locations
            .entry(order_id.clone())
            .or_insert_with(|| location.clone());

        // If an ID is duplicated, its lines go to the first order.
        let lines = lines_by_order
            .remove(&order_id)
            .map_or_default(|(_, lines)| lines);
        entries.push(RawOrder {
            order_id,
            round: 1,
            location,
            record: Some(record),
            lines,
            duplicate_of,
            notation,
        });
    }

    let mut orphans: Vec<_> = lines_by_order.into_iter().collect();
    orphans.sort_by_key(|(_, (location, _))| location.line);
    entries.extend(
        orphans
            .into_iter()
            .map(|(order_id, (location, lines))| RawOrder {
                order_id,
                round: 1,
                location: location.to_string(),
                record: None,
                lines,
                duplicate_of: None,
                notation,
            }),
    );

    Ok(entries)
}

fn notation(orders: &[(Location, OrderRecord)], lines: &[(Location, LineRecord)]) -> Notation {
    let mut dates = Vec::<&str>::new();
    let mut numbers = Vec::<&str>::new();
    for (_, order) in orders {
        dates.extend([order.order_date.as_str(), &order.shipped_date]);
        numbers.extend([order.freight.as_str(), &order.total]);
    }
    for (_, line) in lines {
        numbers.extend([line.unit_price.as_str(), &line.discount]);
    }
    Notation::of(&dates, &numbers)
}
