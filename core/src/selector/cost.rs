//! An upper bound on the work of evaluating a selector, in units of roughly one nanosecond.

use std::ops::Add;

use super::expr::{Expr, Field, MAX_CONVERTED_BYTES, Typing};

/// The maximum number of times that a selector may scan a message's strings.
pub(super) const MAX_SCANS: u64 = 64;

const NODE: Cost = Cost {
    fixed: 32,
    per_kib: 0,
};
/// The cost of examining each byte of a string.
const SCAN: Cost = Cost {
    fixed: 0,
    per_kib: 1_024,
};
/// The cost of copying a string, or of testing it for equality.
const COPY: Cost = Cost {
    fixed: 0,
    per_kib: 32,
};

#[derive(Clone, Copy, Default)]
pub(super) struct Cost {
    fixed: u64,
    /// The additional cost for each KiB of the message's headers and properties.
    per_kib: u64,
}

impl Cost {
    pub(super) fn of(root: &Expr) -> Self {
        // Use a loop instead of recursion, so that a deeply nested selector needs no call stack.
        let mut total = Self::default();
        let mut unvisited = vec![root];
        while let Some(expr) = unvisited.pop() {
            total = total + NODE + Self::without_operands(expr);
            match expr {
                Expr::Not(operand) => unvisited.push(operand),
                Expr::And(operands) | Expr::Or(operands) => unvisited.extend(operands),
                Expr::Arithmetic(first, rest) => {
                    unvisited.push(first);
                    unvisited.extend(rest.iter().map(|(_, operand)| operand));
                }
                Expr::Compare(_, operands, _) => unvisited.extend(operands.iter()),
                Expr::Between { operands, .. } => unvisited.extend(operands.iter()),
                _ => {}
            }
        }

        total
    }

    fn without_operands(expr: &Expr) -> Self {
        match expr {
            Expr::String(text) => Self::fixed(text.len()),
            Expr::Field(field) | Expr::IsNull(field) => Self::read(field),
            Expr::Compare(_, operands, typing) => {
                Self::strings(&operands[0], &operands[1], *typing)
            }
            Expr::Between {
                operands, typing, ..
            } => {
                let [value, low, high] = &**operands;
                Self::strings(value, low, *typing) + Self::strings(value, high, *typing)
            }
            Expr::In(field, set) => {
                let longest = set.iter().map(String::len).max().unwrap_or(0);
                Self::read(field) + Self::fixed(4 * set.len().min(64) + longest)
            }
            Expr::Like { field, pattern, .. } => {
                let search = Self {
                    fixed: 16 * pattern.size() as u64,
                    per_kib: pattern.scans() * SCAN.per_kib,
                };
                Self::read(field) + search
            }
            Expr::Boolean(_)
            | Expr::Number(_)
            | Expr::Not(_)
            | Expr::And(_)
            | Expr::Or(_)
            | Expr::Arithmetic(..) => Self::default(),
        }
    }

    pub(super) fn scans(self) -> u64 {
        self.per_kib.div_ceil(SCAN.per_kib)
    }

    pub(super) fn for_size(self, header_bytes: usize) -> u64 {
        self.fixed + self.per_kib * header_bytes as u64 / 1_024
    }

    fn fixed(cost: usize) -> Self {
        Self {
            fixed: cost as u64,
            per_kib: 0,
        }
    }

    fn read(field: &Field) -> Self {
        match field {
            Field::Property(name) => Self::fixed(name.len()),
            // The id is formatted for each use.
            Field::MessageId => Self::fixed(128) + COPY,
            _ => Self::default(),
        }
    }

    /// Returns the part of a comparison's cost that is not bounded by the length of a literal.
    fn strings(left: &Expr, right: &Expr, typing: Typing) -> Self {
        let may_be_long = |operand: &Expr| {
            matches!(
                operand,
                Expr::Field(
                    Field::Property(_) | Field::MessageId | Field::CorrelationId | Field::Type
                )
            )
        };

        let has_literal = matches!(left, Expr::String(_)) || matches!(right, Expr::String(_));
        let equality = if may_be_long(left) && may_be_long(right) {
            COPY
        } else {
            Self::default()
        };
        if typing == Typing::ConvertStrings
            && !has_literal
            && (may_be_long(left) || may_be_long(right))
        {
            equality + Self::fixed(MAX_CONVERTED_BYTES)
        } else {
            equality
        }
    }
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            fixed: self.fixed + other.fixed,
            per_kib: self.per_kib + other.per_kib,
        }
    }
}
