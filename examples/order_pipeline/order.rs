//! Order validation.

use jiff::civil::Date;
use lettre::Address;
use lettre::message::Mailbox;
use rust_decimal::Decimal;
use thiserror::Error;

use crate::input::{LineRecord, Notation, OrderRecord, RawOrder, Unreadable};

/// Maximum field length in characters. Long enough for any e-mail address, and short enough for a
/// mail header line.
const MAX_FIELD_LENGTH: usize = 320;
const MAX_ID_LENGTH: usize = 40;
const MAX_QUANTITY: i64 = 1_000_000;

/// A validated order.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Order {
    pub id: String,
    pub ordered: Date,
    pub shipped: Option<Date>,
    pub company: String,
    pub contact: String,
    pub email: Address,
    /// The non-empty lines of the shipping address.
    pub ship_to: Vec<String>,
    pub freight: Decimal,
    pub lines: Vec<Line>,
    pub total: Decimal,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Line {
    pub product: String,
    pub unit_price: Decimal,
    pub quantity: u32,
    pub discount: Decimal,
    /// Unit price × quantity × (1 − discount), without rounding.
    pub amount: Decimal,
}

/// A validation failure, with the order's ID and source location.
#[derive(Clone, Debug, Error, PartialEq)]
#[error("{reason} (order `{order_id}`, {location})")]
pub(crate) struct InvalidOrder {
    pub order_id: String,
    pub location: String,
    pub reason: ValidationError,
}

/// The validation rule that an order violates. Displayed as `category: detail`. The run summary
/// groups errors by category.
#[derive(Clone, Debug, Error, PartialEq)]
pub(crate) enum ValidationError {
    #[error("invalid order ID: expected 1 to {MAX_ID_LENGTH} letters, digits, `-` or `_`")]
    OrderId,
    #[error("duplicate order: ID already used at {first}")]
    Duplicate { first: String },
    #[error("no such order: {lines} line(s) refer to an order that does not exist")]
    NoSuchOrder { lines: usize },
    #[error("empty order: at least one line item is required")]
    NoLines,
    #[error("missing field: `{field}` is empty")]
    Missing { field: &'static str },
    #[error("field too long: `{field}` has {length} characters; the limit is {MAX_FIELD_LENGTH}")]
    TooLong { field: &'static str, length: usize },
    #[error("invalid e-mail: `{value}` is not a valid address")]
    Email { value: String },
    #[error("invalid date: `{field}` is `{value}`; expected a calendar date in YYYY-MM-DD format")]
    Date { field: &'static str, value: String },
    #[error(
        "ambiguous date: `{field}` is `{value}`, which can mean {first} or {second}; expected \
         YYYY-MM-DD"
    )]
    AmbiguousDate {
        field: &'static str,
        value: String,
        first: Date,
        second: Date,
    },
    #[error("invalid ship date: {shipped} is earlier than the order date {ordered}")]
    ShippedBeforeOrdered { shipped: Date, ordered: Date },
    #[error("invalid number: `{field}` is `{value}`; expected {expected}")]
    Number {
        field: &'static str,
        value: String,
        expected: &'static str,
    },
    #[error(
        "ambiguous number: `{field}` is `{value}`, which can mean {first} or {second}; expected no \
         thousands separator, and two or four decimal places"
    )]
    AmbiguousNumber {
        field: &'static str,
        value: String,
        first: Decimal,
        second: Decimal,
    },
    #[error(
        "invalid price: `{product}` costs {price}; expected a non-negative amount below one billion \
         with at most four decimal places"
    )]
    Price { product: String, price: Decimal },
    #[error(
        "invalid quantity: the quantity of `{product}` is {quantity}; expected 1 to {MAX_QUANTITY}"
    )]
    Quantity { product: String, quantity: i64 },
    #[error(
        "invalid discount: the discount on `{product}` is {discount}; expected a value from 0 to 1 \
         with at most four decimal places"
    )]
    Discount { product: String, discount: Decimal },
    #[error(
        "invalid freight: {freight}; expected 0 to 999999999.99 with at most two decimal places"
    )]
    Freight { freight: Decimal },
    #[error("invalid total: {total} does not match the sum of the order lines ({sum})")]
    Total { total: Decimal, sum: Decimal },
}

impl Order {
    pub(crate) fn validate(entry: &RawOrder) -> Result<Self, InvalidOrder> {
        Self::parse(entry).map_err(|reason| InvalidOrder {
            order_id: entry.order_id.chars().take(MAX_ID_LENGTH).collect(),
            location: entry.location.clone(),
            reason,
        })
    }

    fn parse(entry: &RawOrder) -> Result<Self, ValidationError> {
        let id = id(entry)?;
        if let Some(first) = &entry.duplicate_of {
            return Err(ValidationError::Duplicate {
                first: first.clone(),
            });
        }
        let record = entry.record.as_ref().ok_or(ValidationError::NoSuchOrder {
            lines: entry.lines.len(),
        })?;
        if entry.lines.is_empty() {
            return Err(ValidationError::NoLines);
        }

        let notation = entry.notation;
        let order = Self {
            id,
            ordered: date("order_date", &record.order_date, notation)?,
            shipped: match record.shipped_date.trim() {
                "" => None,
                shipped => Some(date("shipped_date", shipped, notation)?),
            },
            company: required("company", &record.company)?,
            contact: required("contact_name", &record.contact_name)?,
            email: address(&record.email)?,
            ship_to: ship_to(record)?,
            freight: decimal("freight", &record.freight, notation)?,
            lines: entry
                .lines
                .iter()
                .map(|line| Line::parse(line, notation))
                .collect::<Result<_, _>>()?,
            total: decimal("total", &record.total, notation)?,
        };

        order.check_consistency()?;
        Ok(order)
    }

    /// Validates the ship date, the freight charge and the order total.
    fn check_consistency(&self) -> Result<(), ValidationError> {
        if let Some(shipped) = self.shipped.filter(|shipped| *shipped < self.ordered) {
            return Err(ValidationError::ShippedBeforeOrdered {
                shipped,
                ordered: self.ordered,
            });
        }
        if !is_amount(self.freight, 2) {
            return Err(ValidationError::Freight {
                freight: self.freight,
            });
        }

        let sum: Decimal = self.lines.iter().map(|line| line.amount).sum();
        // Data sources differ in how they round half a cent, so accept both directions.
        let half_a_cent = Decimal::new(5, 3);
        let difference = sum
            .checked_sub(self.total)
            .map(|difference| difference.abs());
        match difference {
            Some(difference)
                if difference <= half_a_cent && self.total.normalize().scale() <= 2 =>
            {
                Ok(())
            }
            _ => Err(ValidationError::Total {
                total: self.total,
                sum: sum.normalize(),
            }),
        }
    }
}

impl Line {
    fn parse(record: &LineRecord, notation: Notation) -> Result<Self, ValidationError> {
        let product = required("product", &record.product)?;
        let unit_price = decimal("unit_price", &record.unit_price, notation)?;
        let quantity = integer("quantity", &record.quantity)?;
        let discount = match record.discount.trim().strip_suffix('%') {
            Some(percent) => decimal("discount", percent, notation)? / Decimal::ONE_HUNDRED,
            None => decimal("discount", &record.discount, notation)?,
        };

        if !is_amount(unit_price, 4) {
            return Err(ValidationError::Price {
                product,
                price: unit_price,
            });
        }
        let Some(quantity) = u32::try_from(quantity)
            .ok()
            .filter(|_| (1..=MAX_QUANTITY).contains(&quantity))
        else {
            return Err(ValidationError::Quantity { product, quantity });
        };
        if !is_amount(discount, 4) || discount > Decimal::ONE {
            return Err(ValidationError::Discount { product, discount });
        }

        // This is exact: 15 integer digits and 8 fractional digits fit in a `Decimal`.
        let amount = unit_price * Decimal::from(quantity) * (Decimal::ONE - discount);
        Ok(Self {
            product,
            unit_price,
            quantity,
            discount,
            amount,
        })
    }
}

/// Returns the order ID after checking that it is safe to use in a file name. With `--repeat`,
/// every round after the first appends its number to keep IDs unique, as in `5001.2`.
fn id(entry: &RawOrder) -> Result<String, ValidationError> {
    let id = &entry.order_id;
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if !(1..=MAX_ID_LENGTH).contains(&id.len()) || !id.bytes().all(is_allowed) {
        return Err(ValidationError::OrderId);
    }

    Ok(match entry.round {
        1 => id.clone(),
        round => format!("{id}.{round}"),
    })
}

fn ship_to(record: &OrderRecord) -> Result<Vec<String>, ValidationError> {
    let postal_code = check_length("ship_postal_code", &record.ship_postal_code)?.trim();
    let city = check_length("ship_city", &record.ship_city)?.trim();
    let region = check_length("ship_region", &record.ship_region)?.trim();
    let locality = [postal_code, city, region]
        .map(str::to_owned)
        .into_iter()
        .filter(|part| !part.is_empty());

    let lines = [
        check_length("ship_name", &record.ship_name)?,
        check_length("ship_address", &record.ship_address)?,
        &locality.collect::<Vec<_>>().join(" "),
        check_length("ship_country", &record.ship_country)?,
    ];
    Ok(lines
        .map(|line| line.trim().to_owned())
        .into_iter()
        .filter(|line| !line.is_empty())
        .collect())
}

fn check_length<'a>(field: &'static str, value: &'a str) -> Result<&'a str, ValidationError> {
    match value.chars().count() {
        length if length > MAX_FIELD_LENGTH => Err(ValidationError::TooLong { field, length }),
        _ => Ok(value),
    }
}

fn required(field: &'static str, value: &str) -> Result<String, ValidationError> {
    match check_length(field, value)?.trim() {
        "" => Err(ValidationError::Missing { field }),
        value => Ok(value.to_owned()),
    }
}

/// Parses an e-mail address.
///
/// Rejects non-ASCII addresses, which require SMTPUTF8, and addresses that lettre cannot use in a
/// header. Also rejects `"a b"@x.example` and `jo@[127.0.0.1]`, which many mail servers refuse.
fn address(value: &str) -> Result<Address, ValidationError> {
    let value = check_length("email", value)?.trim();
    let is_plain = value.is_ascii() && !value.contains(['"', '[']);
    let address = value.parse::<Address>().ok().filter(|address| {
        let mailbox = value.parse();
        is_plain && mailbox.is_ok_and(|Mailbox { email, .. }| email == *address)
    });
    address.ok_or_else(|| ValidationError::Email {
        value: value.to_owned(),
    })
}

fn date(field: &'static str, text: &str, notation: Notation) -> Result<Date, ValidationError> {
    notation.date(check_length(field, text)?).map_err(|error| {
        let value = text.to_owned();
        match error {
            Unreadable::Invalid => ValidationError::Date { field, value },
            Unreadable::Ambiguous(first, second) => ValidationError::AmbiguousDate {
                field,
                value,
                first,
                second,
            },
        }
    })
}

fn decimal(
    field: &'static str,
    text: &str,
    notation: Notation,
) -> Result<Decimal, ValidationError> {
    notation
        .number(check_length(field, text)?)
        .map_err(|error| match error {
            Unreadable::Invalid => not_a_number(field, text, "a decimal number"),
            Unreadable::Ambiguous(first, second) => ValidationError::AmbiguousNumber {
                field,
                value: text.to_owned(),
                first,
                second,
            },
        })
}

fn integer(field: &'static str, value: &str) -> Result<i64, ValidationError> {
    check_length(field, value)?
        .trim()
        .parse()
        .map_err(|_| not_a_number(field, value, "an integer"))
}

fn not_a_number(field: &'static str, value: &str, expected: &'static str) -> ValidationError {
    ValidationError::Number {
        field,
        value: value.to_owned(),
        expected,
    }
}

/// Returns whether `amount` is non-negative, below one billion and has at most `decimals` decimal
/// places.
fn is_amount(amount: Decimal, decimals: u32) -> bool {
    (Decimal::ZERO..Decimal::from(1_000_000_000)).contains(&amount)
        && amount.normalize().scale() <= decimals
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> RawOrder {
        let text = |text: &str| text.to_owned();
        RawOrder {
            order_id: text("5001"),
            round: 1,
            location: text("orders.csv:2"),
            record: Some(OrderRecord {
                order_id: text("5001"),
                order_date: text("2025-01-02"),
                company: text("Brød & Smør, ApS"),
                contact_name: text("Søren Ågård"),
                email: text("soren@brodsmor.example"),
                ship_city: text("Aarhus"),
                ship_postal_code: text("8000"),
                freight: text("3.50"),
                total: text("19.95"),
                ..OrderRecord::default()
            }),
            lines: vec![LineRecord {
                product: text("Gjetost"),
                unit_price: text("7.00"),
                quantity: text("3"),
                discount: text("0.05"),
                ..LineRecord::default()
            }],
            duplicate_of: None,
            notation: Notation::default(),
        }
    }

    /// Applies `change` to a valid order and returns the resulting error category, or `"valid"`.
    fn category(change: impl FnOnce(&mut RawOrder, &mut OrderRecord, &mut LineRecord)) -> String {
        let mut entry = entry();
        let mut record = entry.record.clone().unwrap();
        let mut line = entry.lines[0].clone();
        change(&mut entry, &mut record, &mut line);
        entry.record = entry.record.map(|_| record);
        entry.lines.iter_mut().for_each(|old| *old = line.clone());
        match Order::validate(&entry) {
            Ok(_) => "valid".to_owned(),
            Err(invalid) => invalid.to_string().split_once(": ").unwrap().0.to_owned(),
        }
    }

    #[test]
    fn valid_order_is_accepted() {
        let order = Order::validate(&entry()).unwrap();
        assert_eq!(order.lines[0].amount, Decimal::new(1995, 2));
        assert_eq!(order.ship_to, ["8000 Aarhus"]);
        assert_eq!(order.shipped, None);
    }

    #[test]
    fn invalid_orders_are_categorised_by_the_kind_of_error() {
        let set = |field: &mut String, value: &str| value.clone_into(field);
        assert_eq!(
            category(|entry, _, _| set(&mut entry.order_id, "")),
            "invalid order ID"
        );
        assert_eq!(
            category(|entry, _, _| set(&mut entry.order_id, "../1")),
            "invalid order ID"
        );
        assert_eq!(
            category(|entry, _, _| entry.duplicate_of = Some("orders.csv:2".to_owned())),
            "duplicate order"
        );
        assert_eq!(category(|entry, _, _| entry.record = None), "no such order");
        assert_eq!(category(|entry, _, _| entry.lines.clear()), "empty order");
        assert_eq!(
            category(|_, record, _| set(&mut record.company, "")),
            "missing field"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.contact_name, " ")),
            "missing field"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.product, "")),
            "missing field"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.email, "")),
            "invalid e-mail"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.email, "a@b@c.example")),
            "invalid e-mail"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.email, "søren@c.example")),
            "invalid e-mail"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.order_date, "02/01/2025")),
            "ambiguous date"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.shipped_date, "soon")),
            "invalid date"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.shipped_date, "2025-01-01")),
            "invalid ship date"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.total, "")),
            "invalid number"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.quantity, "1.5")),
            "invalid number"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.unit_price, "7,000")),
            "ambiguous number"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.unit_price, "-7")),
            "invalid price"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.quantity, "0")),
            "invalid quantity"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.quantity, "-3")),
            "invalid quantity"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.discount, "1.01")),
            "invalid discount"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.discount, "-0.01")),
            "invalid discount"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.freight, "-1")),
            "invalid freight"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.total, "19.96")),
            "invalid total"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.total, "19.951")),
            "invalid total"
        );
    }

    #[test]
    fn out_of_range_amounts_fail_validation_instead_of_being_rounded() {
        let huge = "79228162514264337593543950335";
        let tiny = "0.0000000000000000000000000001";
        let set = |field: &mut String, value: &str| value.clone_into(field);
        for price in [huge, tiny, "1000000000", "0.00001"] {
            assert_eq!(
                category(|_, _, line| set(&mut line.unit_price, price)),
                "invalid price",
                "{price}"
            );
        }

        for quantity in ["1000001", "9223372036854775807"] {
            assert_eq!(
                category(|_, _, line| set(&mut line.quantity, quantity)),
                "invalid quantity",
                "{quantity}"
            );
        }

        assert_eq!(
            category(|_, _, line| set(&mut line.quantity, huge)),
            "invalid number"
        );
        for discount in [tiny, "0.05001"] {
            assert_eq!(
                category(|_, _, line| set(&mut line.discount, discount)),
                "invalid discount",
                "{discount}"
            );
        }

        for freight in [huge, tiny, "3.501"] {
            assert_eq!(
                category(|_, record, _| set(&mut record.freight, freight)),
                "invalid freight",
                "{freight}"
            );
        }

        assert_eq!(
            category(|_, record, _| set(&mut record.total, &format!("-{huge}"))),
            "invalid total"
        );
    }

    #[test]
    fn dates_must_be_valid_calendar_dates() {
        let date = |field, text| date(field, text, Notation::default());
        for bad in [
            "2025-02-29",
            "1900-02-29",
            "2025-04-31",
            "2025-13-01",
            "2025-00-10",
            "2025-01-00",
            "20250101",
        ] {
            assert!(date("date", bad).is_err(), "{bad}");
        }

        for bad in ["", "25-01-01", "2025-01-01T00:00", "+025-01-01", "-1-01-01"] {
            assert!(date("date", bad).is_err(), "{bad}");
        }

        for good in ["2024-02-29", "2000-02-29", "1996-07-04", "2025-12-31"] {
            assert_eq!(date("date", good).unwrap().to_string(), good);
        }
        for (earlier, later) in [("2024-12-31", "2025-01-01"), ("2025-09-30", "2025-10-01")] {
            assert!(date("date", earlier).unwrap() < date("date", later).unwrap());
        }
    }

    #[test]
    fn largest_allowed_amount_is_computed_without_loss_of_precision() {
        let result = category(|_, record, line| {
            "999999999.9999".clone_into(&mut line.unit_price);
            "1000000".clone_into(&mut line.quantity);
            "0.0001".clone_into(&mut line.discount);
            "999899999999900.01".clone_into(&mut record.total);
        });
        assert_eq!(result, "valid");
    }

    #[test]
    fn oversized_fields_fail_validation_and_the_error_message_stays_short() {
        let long = "1".repeat(MAX_FIELD_LENGTH + 1);
        let set = |field: &mut String| long.clone_into(field);
        assert_eq!(
            category(|_, record, _| set(&mut record.order_date)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.shipped_date)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.company)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.contact_name)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.email)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.ship_name)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.ship_address)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.ship_city)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.ship_region)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.ship_postal_code)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.ship_country)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.freight)),
            "field too long"
        );
        assert_eq!(
            category(|_, record, _| set(&mut record.total)),
            "field too long"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.product)),
            "field too long"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.unit_price)),
            "field too long"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.quantity)),
            "field too long"
        );
        assert_eq!(
            category(|_, _, line| set(&mut line.discount)),
            "field too long"
        );

        let invalid = Order::validate(&RawOrder {
            order_id: long,
            ..entry()
        })
        .unwrap_err();
        assert!(invalid.to_string().len() < 200, "{invalid}");
    }

    #[test]
    fn email_address_is_rejected_if_it_cannot_be_used_in_a_mail_header() {
        let email = |value: &str| category(|_, record, _| value.clone_into(&mut record.email));
        for bad in [
            "\"a b\"@x.example",
            "jo@[127.0.0.1]",
            "<jo@x.example>",
            "Jo <jo@x.example>",
        ] {
            assert_eq!(email(bad), "invalid e-mail", "{bad}");
        }
        for good in [
            "jo+orders@x.example",
            " jo@x.example",
            "o'neil_jr@sub.x-y.example",
        ] {
            assert_eq!(email(good), "valid", "{good}");
        }
    }

    #[test]
    fn half_a_cent_in_the_order_total_may_be_rounded_up_or_down() {
        let with_total = |total: &str| {
            category(|_, record, line| {
                "0.125".clone_into(&mut line.discount); // 3 × 7.00 × 0.875 = 18.375
                total.clone_into(&mut record.total);
            })
        };
        assert_eq!(
            ["18.36", "18.37", "18.38", "18.39"].map(with_total),
            ["invalid total", "valid", "valid", "invalid total"]
        );
    }

    #[test]
    fn order_ids_stay_unique_when_the_input_is_repeated() {
        let mut second = RawOrder {
            round: 2,
            ..entry()
        };
        assert_eq!(Order::validate(&second).unwrap().id, "5001.2");
        second = RawOrder {
            order_id: "5001.2".to_owned(),
            ..entry()
        };
        assert_eq!(
            Order::validate(&second).unwrap_err().reason,
            ValidationError::OrderId
        );
    }
}
