//! Reads numbers and dates as spreadsheets write them in different countries.
//!
//! A value is read in every known way, and is accepted if only one result remains.

use jiff::civil::Date;
use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};

/// The date formats that mean the same everywhere.
const COMMON_FORMATS: [&str; 8] = [
    "%Y-%m-%d",
    "%Y/%m/%d",
    "%d.%m.%Y",
    "%d %b %Y",
    "%d %B %Y",
    "%d-%b-%Y",
    "%b %d, %Y",
    "%B %d, %Y",
];
const DAY_FIRST_FORMATS: [&str; 2] = ["%d/%m/%Y", "%d-%m-%Y"];
const MONTH_FIRST_FORMATS: [&str; 2] = ["%m/%d/%Y", "%m-%d-%Y"];

/// The characters that can separate thousands. They include two no-break spaces.
const THOUSANDS_SEPARATORS: [char; 7] = ['.', ',', ' ', '\u{a0}', '\u{202f}', '\'', '’'];

/// What the unambiguous values of the input prove about its other values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Notation {
    /// The order of day and month in `03/04/1997`, if it is known.
    date_order: Option<DateOrder>,
    /// Whether `1.234` can mean 1234.
    points_may_group: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum DateOrder {
    DayFirst,
    MonthFirst,
}

/// The reason why a value cannot be read.
#[derive(Debug, PartialEq)]
pub(crate) enum Unreadable<T> {
    Invalid,
    Ambiguous(T, T),
}

impl Notation {
    /// Finds the notation of an input from all its dates and numbers.
    pub(crate) fn of(dates: &[&str], numbers: &[&str]) -> Self {
        let proves_order = |formats: &[&str], others: &[&str]| {
            dates
                .iter()
                .any(|it| date_in(it, formats).is_some() && date_in(it, others).is_none())
        };
        let proves_mark = |mark, other| {
            numbers.iter().any(|it| {
                it.contains(mark)
                    && number_with(it, mark).is_some()
                    && number_with(it, other).is_none()
            })
        };

        let date_order = match (
            proves_order(&DAY_FIRST_FORMATS, &MONTH_FIRST_FORMATS),
            proves_order(&MONTH_FIRST_FORMATS, &DAY_FIRST_FORMATS),
        ) {
            (true, false) => Some(DateOrder::DayFirst),
            (false, true) => Some(DateOrder::MonthFirst),
            _ => None,
        };
        Self {
            date_order,
            points_may_group: proves_mark(',', '.') || !proves_mark('.', ','),
        }
    }

    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn date(self, text: &str) -> Result<Date, Unreadable<Date>> {
        if let Some(date) = date_in(text, &COMMON_FORMATS) {
            return Ok(date);
        }
        let day_first = date_in(text, &DAY_FIRST_FORMATS);
        let month_first = date_in(text, &MONTH_FIRST_FORMATS);
        match self.date_order {
            Some(DateOrder::DayFirst) => only(day_first, None),
            Some(DateOrder::MonthFirst) => only(month_first, None),
            None => only(day_first, month_first),
        }
    }

    pub(crate) fn number(self, text: &str) -> Result<Decimal, Unreadable<Decimal>> {
        match number_with(text, '.') {
            Some(number) if !self.points_may_group && !text.contains(',') => Ok(number),
            with_point => only(with_point, number_with(text, ',')),
        }
    }
}

/// Returns the result of two ways to read a value, unless they disagree.
fn only<T: PartialEq>(first: Option<T>, second: Option<T>) -> Result<T, Unreadable<T>> {
    match (first, second) {
        (Some(first), Some(second)) if first != second => Err(Unreadable::Ambiguous(first, second)),
        (Some(value), _) | (_, Some(value)) => Ok(value),
        (None, None) => Err(Unreadable::Invalid),
    }
}

fn date_in(text: &str, formats: &[&str]) -> Option<Date> {
    formats
        .iter()
        .filter_map(|format| Date::strptime(format, text.trim()).ok())
        // `%Y` also accepts two digits, which say neither the century nor which part is the year.
        .find(|date| date.year() >= 1000)
}

/// Reads a number whose decimal mark is `mark`.
fn number_with(text: &str, mark: char) -> Option<Decimal> {
    let text = text.trim();
    let (whole, fraction) = text.split_at(text.find(mark).unwrap_or(text.len()));
    if !has_valid_groups(whole.trim_start_matches(['-', '+'])) {
        return None;
    }
    let plain = whole.replace(THOUSANDS_SEPARATORS, "") + &fraction.replacen(mark, ".", 1);
    Decimal::from_str_exact(&plain)
        .or_else(|_| Decimal::from_scientific(&plain))
        .ok()
}

/// Returns whether the separators in `digits`, if there are any, separate thousands.
fn has_valid_groups(digits: &str) -> bool {
    let Some((first, rest)) = digits.split_once(THOUSANDS_SEPARATORS) else {
        return true;
    };
    (1..=3).contains(&first.len())
        && !first.starts_with('0')
        && rest.split(THOUSANDS_SEPARATORS).all(|it| it.len() == 3)
}

#[cfg(test)]
mod tests {
    use jiff::civil::date;

    use super::*;

    #[test]
    fn numbers_are_read_with_either_decimal_mark() {
        let notation = Notation::of(&[], &[]);
        for (text, expected) in [
            (" 12,5 ", "12.5"),
            ("0,125", "0.125"),
            ("-1,234.5", "-1234.5"),
            ("1.234,5", "1234.5"),
            ("1\u{a0}234,5", "1234.5"),
            ("1,234,567", "1234567"),
            ("1.25E+01", "12.5"),
        ] {
            assert_eq!(
                notation.number(text),
                Ok(expected.parse().unwrap()),
                "{text}"
            );
        }
        for text in [
            "", "1,2,3", "12 5", "1.234.5", "1,23.4", "$5", "NaN", "1e99",
        ] {
            assert_eq!(notation.number(text), Err(Unreadable::Invalid), "{text}");
        }
    }

    #[test]
    fn three_digits_after_a_mark_are_decimals_only_among_decimal_points() {
        let read = |text, others: &[&str]| Notation::of(&[], others).number(text).ok();
        assert_eq!(read("1.234", &["3.50"]), Some(Decimal::new(1234, 3)));
        for others in [&["3"][..], &["3,50"], &["3.50", "3,50"]] {
            assert_eq!(read("1.234", others), None, "{others:?}");
        }
        for others in [["3"], ["3.50"], ["3,50"]] {
            assert_eq!(read("1,234", &others), None, "{others:?}");
        }
    }

    #[test]
    fn day_and_month_are_told_apart_only_if_the_input_proves_their_order() {
        let read = |others: &[&str]| Notation::of(others, &[]).date("03/04/1997");
        let (april, march) = (date(1997, 4, 3), date(1997, 3, 4));
        assert_eq!(read(&["31/01/1997"]), Ok(april));
        assert_eq!(read(&["1/31/1997"]), Ok(march));
        for others in [&["05/06/1997", "1997-01-31"], &["31/01/1997", "1/31/1997"]] {
            assert_eq!(read(others), Err(Unreadable::Ambiguous(april, march)));
        }
    }

    #[test]
    fn dates_need_a_day_a_month_and_a_full_year() {
        let read = |text| Notation::default().date(text);
        for text in [
            "1997/4/3",
            "03.04.1997",
            "3 Apr 1997",
            "3-Apr-1997",
            "April 3, 1997",
        ] {
            assert_eq!(read(text), Ok(date(1997, 4, 3)), "{text}");
        }
        for text in ["13/04/97", "03.04.97", "35523", "April 1997", "30.02.1997"] {
            assert_eq!(read(text), Err(Unreadable::Invalid), "{text}");
        }
    }
}
