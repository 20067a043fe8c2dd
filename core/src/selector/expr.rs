//! The selector expression tree and its evaluation. During evaluation, `None` represents both SQL
//! `NULL` and the truth value `UNKNOWN`.

use std::borrow::Cow;
use std::cmp::Ordering::{Equal, Greater, Less};
use std::collections::BTreeSet;

use super::like::Pattern;
use super::number::{Number, Operator};
use crate::id::AMQP_NO_PREFIX;
use crate::message::DELIVERY_COUNT;
use crate::{Message, Value};

/// A node of a selector's expression tree.
///
/// Chains such as `a OR b OR c` are stored as lists instead of nested nodes. The parser's nesting
/// limit therefore bounds the tree's depth, so evaluating or dropping the tree cannot overflow the
/// stack.
pub(super) enum Expr {
    Boolean(bool),
    Number(Number),
    String(String),
    Field(Field),
    Not(Box<Expr>),
    And(Vec<Expr>),
    Or(Vec<Expr>),
    /// An arithmetic chain such as `a + b - c`: the first operand, followed by
    /// `(operator, operand)` pairs that are applied from left to right.
    Arithmetic(Box<Expr>, Vec<(Operator, Expr)>),
    Compare(Comparison, Box<[Expr; 2]>, Typing),
    /// A `BETWEEN` or `NOT BETWEEN` test.
    ///
    /// Both operators evaluate to false for a non-numeric value, so `NOT BETWEEN` cannot be
    /// represented as the negation of `BETWEEN`.
    Between {
        operands: Box<[Expr; 3]>,
        negated: bool,
        typing: Typing,
    },
    In(Field, BTreeSet<String>),
    /// A `LIKE` or `NOT LIKE` test. Both operators evaluate to false for a value that is not a
    /// string.
    Like {
        field: Field,
        // Boxed, because the size of `Expr` determines how much stack the parser needs.
        pattern: Box<Pattern>,
        negated: bool,
    },
    IsNull(Field),
}

impl Expr {
    /// Evaluates the expression as a condition. Returns `None` (SQL `UNKNOWN`) if the result is not
    /// a boolean.
    pub(super) fn test(&self, message: &Message) -> Option<bool> {
        if let Scalar::Boolean(value) = self.evaluate(message)? {
            Some(value)
        } else {
            None
        }
    }

    fn is_id(&self) -> bool {
        matches!(self, Self::Field(field) if field.is_id())
    }

    fn number(&self, message: &Message) -> Option<Number> {
        if let Scalar::Number(value) = self.evaluate(message)? {
            Some(value)
        } else {
            None
        }
    }

    fn evaluate<'a>(&'a self, message: &'a Message) -> Option<Scalar<'a>> {
        let truth = match self {
            Self::Number(value) => return Some(Scalar::Number(*value)),
            Self::String(value) => return Some(Scalar::String(value.into())),
            Self::Field(field) => return field.read(message),
            Self::Arithmetic(first, rest) => {
                let mut result = first.number(message)?;
                for (operator, operand) in rest {
                    result = result.apply(*operator, operand.number(message)?)?;
                }
                return Some(Scalar::Number(result));
            }
            Self::Boolean(value) => *value,
            Self::Not(operand) => !operand.test(message)?,
            Self::And(operands) => {
                combine(false, operands.iter().map(|operand| operand.test(message)))?
            }
            Self::Or(operands) => {
                combine(true, operands.iter().map(|operand| operand.test(message)))?
            }
            Self::Compare(comparison, operands, typing) => {
                let left = operands[0].evaluate(message)?;
                let right = operands[1].evaluate(message)?;
                match (&left, &right) {
                    (Scalar::String(a), Scalar::String(b)) if operands.iter().any(Self::is_id) => {
                        let [a, b] = [a, b].map(|id| Scalar::String(comparable_id(id).into()));
                        comparison.test(&a, &b, *typing)
                    }
                    _ => comparison.test(&left, &right, *typing),
                }
            }
            Self::Between {
                operands,
                negated,
                typing,
            } => {
                let value = operands[0].evaluate(message)?;
                let tests = if *negated {
                    [Comparison::Lt, Comparison::Gt]
                } else {
                    [Comparison::Ge, Comparison::Le]
                };
                let bounds = tests.iter().zip(&operands[1..]);
                combine(
                    *negated,
                    bounds.map(|(op, bound)| {
                        Some(op.test(&value, &bound.evaluate(message)?, *typing))
                    }),
                )?
            }
            Self::In(field, set) => {
                // As in ActiveMQ, the result is unknown for other types, so `NOT IN` does not match
                // them either.
                let Scalar::String(text) = field.read(message)? else {
                    return None;
                };
                set.contains(if field.is_id() {
                    comparable_id(&text)
                } else {
                    &text
                })
            }
            Self::Like {
                field,
                pattern,
                negated,
            } => {
                matches!(field.read(message)?, Scalar::String(text) if pattern.matches(&text) != *negated)
            }
            Self::IsNull(field) => field.read(message).is_none(),
        };

        Some(Scalar::Boolean(truth))
    }
}

/// Returns the form in which message ids and correlation ids are compared.
///
/// An id that an AMQP client knows as `abc` appears to JMS clients as `ID:AMQP_NO_PREFIX:abc`.
/// Either form can end up in a reply or in a selector.
pub(super) fn comparable_id(id: &str) -> &str {
    id.strip_prefix(AMQP_NO_PREFIX).unwrap_or(id)
}

/// Evaluates `OR` or `AND` in SQL three-valued logic.
///
/// `decisive` is the operand value that short-circuits: `true` for `OR`, `false` for `AND`.
fn combine(decisive: bool, operands: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let mut result = Some(!decisive);
    for operand in operands {
        if operand == Some(decisive) {
            return operand;
        }
        result = result.and(operand);
    }
    result
}

enum Scalar<'a> {
    Boolean(bool),
    Number(Number),
    String(Cow<'a, str>),
    /// A value whose type is not a valid JMS property type. The value is not NULL, but every
    /// comparison with it evaluates to false.
    Opaque,
}

/// The length of the longest string that is converted.
///
/// The limit makes the cost of a conversion independent of the message. It leaves room for the
/// largest `double`, which has 309 digits.
pub(super) const MAX_CONVERTED_BYTES: usize = 512;

impl Scalar<'_> {
    /// Parses a string as a number or a boolean. Returns `Opaque` if it is neither.
    fn convert(text: &str) -> Self {
        if text.len() > MAX_CONVERTED_BYTES {
            return Self::Opaque;
        }
        let number = text
            .parse()
            .map(Number::Long)
            .or_else(|_| text.parse().map(Number::Double));
        number
            .map(Self::Number)
            .or_else(|_| text.parse().map(Self::Boolean))
            .unwrap_or(Self::Opaque)
    }
}

/// The rule for comparing a string with a value of another type.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Typing {
    /// Comparing a string with a value of another type yields `false`, as JMS specifies.
    Strict,
    /// The string is parsed as a number or a boolean before the comparison.
    ConvertStrings,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Comparison {
    Eq,
    Ne,
    Lt,
    Le,
    Gt,
    Ge,
}

impl Comparison {
    pub(super) fn is_equality(self) -> bool {
        matches!(self, Self::Eq | Self::Ne)
    }

    fn test(self, left: &Scalar<'_>, right: &Scalar<'_>, typing: Typing) -> bool {
        let equality = |equal| self == if equal { Self::Eq } else { Self::Ne };
        match (left, right) {
            (Scalar::Boolean(a), Scalar::Boolean(b)) => equality(a == b),
            (Scalar::String(a), Scalar::String(b)) => equality(a == b),
            (Scalar::Number(a), Scalar::Number(b)) => match a.compare(*b) {
                Some(Less) => matches!(self, Self::Lt | Self::Le | Self::Ne),
                Some(Equal) => matches!(self, Self::Eq | Self::Le | Self::Ge),
                Some(Greater) => matches!(self, Self::Gt | Self::Ge | Self::Ne),
                None => self == Self::Ne,
            },
            _ if typing == Typing::Strict => false,
            (Scalar::String(text), _) => self.test(&Scalar::convert(text), right, Typing::Strict),
            (_, Scalar::String(text)) => self.test(left, &Scalar::convert(text), Typing::Strict),
            _ => false,
        }
    }
}

/// The header or property that an identifier refers to.
pub(super) enum Field {
    DeliveryMode,
    Priority,
    MessageId,
    Timestamp,
    CorrelationId,
    Type,
    Property(String),
}

impl Field {
    /// Maps an identifier to a header or property.
    ///
    /// Returns `None` for a `JMS`-prefixed name that is not allowed in selectors, such as
    /// `JMSReplyTo`.
    pub(super) fn resolve(name: &str) -> Option<Self> {
        Some(match name.strip_prefix("JMS") {
            Some("DeliveryMode") => Self::DeliveryMode,
            Some("Priority") => Self::Priority,
            Some("MessageID") => Self::MessageId,
            Some("Timestamp") => Self::Timestamp,
            Some("CorrelationID") => Self::CorrelationId,
            Some("Type") => Self::Type,
            Some(rest) if !rest.starts_with(['X', '_']) => return None,
            _ => Self::Property(name.into()),
        })
    }

    pub(super) fn is_id(&self) -> bool {
        matches!(self, Self::MessageId | Self::CorrelationId)
    }

    fn read<'a>(&self, message: &'a Message) -> Option<Scalar<'a>> {
        let headers = message.headers();
        let int = |value| Scalar::Number(Number::Int(value));
        let string = |value: &'a str| Scalar::String(value.into());

        Some(match self {
            Self::DeliveryMode => string(if headers.is_persistent() {
                "PERSISTENT"
            } else {
                "NON_PERSISTENT"
            }),
            Self::Priority => int(headers.priority.level().into()),
            Self::MessageId => Scalar::String(headers.jms_message_id()?.into()),
            Self::Timestamp => Scalar::Number(Number::Long(headers.timestamp.0.cast_signed())),
            Self::CorrelationId => string(headers.correlation_id.as_ref()?),
            Self::Type => string(headers.message_type.as_ref()?),
            Self::Property(name) => match message.properties().get(name) {
                None if name == DELIVERY_COUNT => int(message.property(name).ok()??),
                None | Some(Value::Null) => return None,
                Some(&Value::Boolean(value)) => Scalar::Boolean(value),
                Some(&Value::Byte(value)) => int(value.into()),
                Some(&Value::Short(value)) => int(value.into()),
                Some(&Value::Int(value)) => int(value),
                Some(&Value::Long(value)) => Scalar::Number(Number::Long(value)),
                Some(&Value::Float(value)) => Scalar::Number(Number::Float(value)),
                Some(&Value::Double(value)) => Scalar::Number(Number::Double(value)),
                Some(Value::String(value)) => string(value),
                Some(Value::Char(_) | Value::Bytes(_)) => Scalar::Opaque,
            },
        })
    }
}
