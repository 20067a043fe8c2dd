//! Numeric values in selector expressions. Literals, numeric promotion and arithmetic follow Java's
//! rules.

use std::cmp::Ordering;

use Number::{Double, Float, Int, Long};

#[derive(Clone, Copy)]
pub(super) enum Number {
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
}

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Add,
    Subtract,
    Multiply,
    Divide,
}

impl Number {
    /// Parses a numeric literal, or returns `None` if it is malformed or out of range.
    ///
    /// Set `negative` if a minus sign precedes the literal. The sign must be applied during
    /// parsing, because the digits of `i64::MIN` would overflow as a positive number.
    pub(super) fn parse(text: &str, negative: bool) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let (radix, text) = match text.split_at_checked(2) {
            Some(("0x", rest)) => (16, rest),
            Some(("0b", rest)) => (2, rest),
            _ => (10, text.as_str()),
        };

        let digit = |c: char| c.is_digit(radix) || c == '_';
        let inner = |at: usize| text[..at].ends_with(digit) && text[at + 1..].starts_with(digit);
        if !text.match_indices('_').all(|(at, _)| inner(at)) {
            return None;
        }

        let text = text.replace('_', "");
        let number = match radix {
            16 if text.contains('p') => parse_float(&text, true),
            10 if text.contains(['.', 'e', 'f', 'd']) => parse_float(&text, false),
            10 if text.starts_with('0') => parse_integer(&text, 8, negative),
            _ => parse_integer(&text, radix, negative),
        }?;
        if negative {
            number.apply(Operator::Multiply, Int(-1))
        } else {
            Some(number)
        }
    }

    /// Widens `self` to the type of `other`, if that type is wider.
    fn promote(self, other: Self) -> Self {
        match (self, other) {
            (Int(n), Long(_)) => Long(n.into()),
            (Int(n), Float(_)) => Float(n as f32),
            (Int(n), Double(_)) => Double(n.into()),
            (Long(n), Float(_)) => Float(n as f32),
            (Long(n), Double(_)) => Double(n as f64),
            (Float(n), Double(_)) => Double(n.into()),
            _ => self,
        }
    }

    /// Compares two numbers, or returns `None` if either is NaN.
    pub(super) fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Int(a), Int(b)) => a.partial_cmp(&b),
            (Long(a), Long(b)) => a.partial_cmp(&b),
            (Float(a), Float(b)) => a.partial_cmp(&b),
            (Double(a), Double(b)) => a.partial_cmp(&b),
            _ => self.promote(other).compare(other.promote(self)),
        }
    }

    /// Applies an operator. Integer overflow wraps, and integer division by zero returns `None`.
    pub(super) fn apply(self, operator: Operator, other: Self) -> Option<Self> {
        let integer = |a: i64, b: i64| match operator {
            Operator::Add => Some(a.wrapping_add(b)),
            Operator::Subtract => Some(a.wrapping_sub(b)),
            Operator::Multiply => Some(a.wrapping_mul(b)),
            Operator::Divide => (b != 0).then(|| a.wrapping_div(b)),
        };
        let float = |a: f64, b: f64| match operator {
            Operator::Add => a + b,
            Operator::Subtract => a - b,
            Operator::Multiply => a * b,
            Operator::Divide => a / b,
        };

        // For these four operators, narrowing the 64-bit result is the same as computing in 32
        // bits.
        match (self, other) {
            (Int(a), Int(b)) => integer(a.into(), b.into()).map(|n| Int(n as i32)),
            (Long(a), Long(b)) => integer(a, b).map(Long),
            (Float(a), Float(b)) => Some(Float(float(a.into(), b.into()) as f32)),
            (Double(a), Double(b)) => Some(Double(float(a, b))),
            _ => self.promote(other).apply(operator, other.promote(self)),
        }
    }
}

fn parse_integer(text: &str, radix: u32, negative: bool) -> Option<Number> {
    let value = u64::from_str_radix(text.strip_suffix('l').unwrap_or(text), radix).ok()?;
    // Hexadecimal, octal and binary literals are two's complement bit patterns.
    let fits = |bits: u32| {
        u128::from(value)
            < if radix == 10 {
                (1 << (bits - 1)) + u128::from(negative)
            } else {
                1 << bits
            }
    };
    if fits(32) && !text.ends_with('l') {
        Some(Int(value as i32))
    } else {
        fits(64).then_some(Long(value as i64))
    }
}

fn parse_float(text: &str, hex: bool) -> Option<Number> {
    let single = text.ends_with('f');
    let text = text.strip_suffix(['f', 'd']).unwrap_or(text);
    let (mantissa, exponent) = text
        .split_once(if hex { 'p' } else { 'e' })
        .unwrap_or((text, ""));

    let value = if hex {
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let digits = u128::from_str_radix(&[whole, fraction].concat(), 16).ok()?;
        let scale =
            i32::from(exponent.parse::<i16>().ok()?) - 4 * i32::try_from(fraction.len()).ok()?;
        // Scale in two steps, because the full power of two can be out of range when the result is
        // not.
        let value = digits as f64 * 2_f64.powi(scale / 2) * 2_f64.powi(scale - scale / 2);
        if single {
            f64::from(value as f32)
        } else {
            value
        }
    } else if single {
        text.parse::<f32>().ok()?.into()
    } else {
        text.parse().ok()?
    };

    let underflow = value == 0.0 && mantissa.contains(|c| c != '0' && c != '.');
    (value.is_finite() && !underflow).then_some(if single {
        Float(value as f32)
    } else {
        Double(value)
    })
}
