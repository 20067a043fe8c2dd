//! Recursive descent parser, with one method per precedence level.

use std::collections::BTreeSet;

use super::SelectorError;
use super::expr::{Comparison, Expr, Field, Typing, comparable_id};
use super::lexer::{Kind, Token, tokenize};
use super::like::{MAX_WILDCARD_CHARS, Pattern};
use super::number::{Number, Operator};

const MAX_SOURCE_BYTES: usize = 65_535;

/// ActiveMQ's selector prefix that allows strings to be compared with numbers and booleans.
pub(super) const CONVERT_STRINGS: &str = "convert_string_expressions:";

/// Maximum nesting of parentheses and unary operators.
const MAX_DEPTH: usize = 64;

const COMPARISONS: [(&str, Comparison); 6] = [
    ("=", Comparison::Eq),
    ("<>", Comparison::Ne),
    ("<", Comparison::Lt),
    ("<=", Comparison::Le),
    (">", Comparison::Gt),
    (">=", Comparison::Ge),
];

type Result<T = Expr> = std::result::Result<T, SelectorError>;
type Rule<'a> = fn(&mut Parser<'a>) -> Result;

pub(super) fn parse(source: &str) -> Result {
    if source.len() > MAX_SOURCE_BYTES {
        let column = source
            .char_indices()
            .take_while(|&(at, _)| at <= MAX_SOURCE_BYTES)
            .count();
        return Err(SelectorError::new(
            column,
            format!("length exceeds {MAX_SOURCE_BYTES} bytes"),
        ));
    }

    let (source, typing) = source
        .strip_prefix(CONVERT_STRINGS)
        .map_or((source, Typing::Strict), |rest| {
            (rest, Typing::ConvertStrings)
        });

    let mut parser = Parser {
        typing,
        tokens: tokenize(source)?,
        position: 0,
        depth: 0,
    };
    let start = parser.peek();
    let expr = parser.or()?;
    if parser.peek().kind != Kind::End {
        return Err(parser.peek().expected("AND, OR or the end of the selector"));
    }

    Type::Boolean.check(expr, start)
}

#[derive(Clone, Copy, PartialEq)]
enum Type {
    Boolean,
    Number,
    String,
}

impl Type {
    /// Type-checks `expr` against the expected type `self`. An identifier always passes, because
    /// its type is not known until evaluation.
    fn check(self, expr: Expr, start: Token<'_>) -> Result {
        let found = match expr {
            Expr::Field(_) => self,
            Expr::Number(_) | Expr::Arithmetic(..) => Self::Number,
            Expr::String(_) => Self::String,
            _ => Self::Boolean,
        };
        if found != self {
            return Err(start.error(format!("expected {}, found {}", self.name(), found.name())));
        }
        Ok(expr)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Boolean => "a condition",
            Self::Number => "a number",
            Self::String => "a string",
        }
    }
}

struct Parser<'a> {
    typing: Typing,
    tokens: Vec<Token<'a>>,
    position: usize,
    depth: usize,
}

impl<'a> Parser<'a> {
    fn or(&mut self) -> Result {
        self.logical("OR", Self::and, Expr::Or)
    }

    fn and(&mut self) -> Result {
        self.logical("AND", Self::not, Expr::And)
    }

    fn logical(
        &mut self,
        keyword: &str,
        operand: Rule<'a>,
        build: fn(Vec<Expr>) -> Expr,
    ) -> Result {
        let start = self.peek();
        let first = operand(self)?;
        if !self.peek().is(keyword) {
            return Ok(first);
        }
        let mut operands = vec![Type::Boolean.check(first, start)?];
        while self.eat(keyword) {
            operands.push(self.typed(Type::Boolean, operand)?);
        }
        Ok(build(operands))
    }

    fn not(&mut self) -> Result {
        if self.eat("NOT") {
            return Ok(Expr::Not(
                self.nested(|parser| parser.typed(Type::Boolean, Self::not))?
                    .into(),
            ));
        }
        let start = self.peek();
        let left = self.sum()?;
        match self.eat_any(&COMPARISONS) {
            Some(comparison) => self.comparison(start, left, comparison),
            None => self.predicate(start, left),
        }
    }

    fn comparison(&mut self, start: Token<'_>, left: Expr, comparison: Comparison) -> Result {
        let operands = if comparison.is_equality() {
            [left, self.sum()?]
        } else {
            [
                Type::Number.check(left, start)?,
                self.typed(Type::Number, Self::sum)?,
            ]
        };
        if let [Expr::Boolean(_), Expr::Number(_) | Expr::String(_)] = operands {
            return Err(start.error("TRUE and FALSE cannot be used as identifiers"));
        }
        Ok(Expr::Compare(comparison, operands.into(), self.typing))
    }

    /// Parses the `BETWEEN`, `IN`, `LIKE` or `IS NULL` predicate that follows the operand `left`,
    /// if there is one.
    fn predicate(&mut self, start: Token<'_>, left: Expr) -> Result {
        let field = |left, operator| match left {
            Expr::Field(field) => Ok(field),
            _ => Err(start.error(format!(
                "the left operand of {operator} must be an identifier"
            ))),
        };

        let is = self.eat("IS");
        let negated = self.eat("NOT");
        let expr = if is {
            self.require("NULL")?;
            Expr::IsNull(field(left, "IS NULL")?)
        } else if self.eat("IN") {
            let field = field(left, "IN")?;
            let mut list = self.list()?;
            if field.is_id() {
                list = list.iter().map(|id| comparable_id(id).to_owned()).collect();
            }
            Expr::In(field, list)
        } else if self.eat("LIKE") {
            return Ok(Expr::Like {
                field: field(left, "LIKE")?,
                pattern: self.pattern()?.into(),
                negated,
            });
        } else if self.eat("BETWEEN") {
            let value = Type::Number.check(left, start)?;
            let low = self.typed(Type::Number, Self::sum)?;
            self.require("AND")?;
            let operands = Box::new([value, low, self.typed(Type::Number, Self::sum)?]);
            return Ok(Expr::Between {
                operands,
                negated,
                typing: self.typing,
            });
        } else if negated {
            return Err(self.peek().expected("BETWEEN, IN or LIKE"));
        } else {
            left
        };

        Ok(if negated {
            Expr::Not(expr.into())
        } else {
            expr
        })
    }

    fn list(&mut self) -> Result<BTreeSet<String>> {
        self.require("(")?;
        let mut list = BTreeSet::from([self.string()?]);
        while self.eat(",") {
            list.insert(self.string()?);
        }
        self.require(")").map(|()| list)
    }

    fn pattern(&mut self) -> Result<Pattern> {
        let start = self.peek();
        let text = self.string()?;
        let mut escape = None;
        if self.eat("ESCAPE") {
            let token = self.peek();
            escape = Some(
                self.string()?
                    .parse()
                    .map_err(|_| token.error("ESCAPE must be one character"))?,
            );
        }
        Pattern::new(&text, escape).ok_or_else(|| {
            start.error(format!(
                "a part with `_` between two `%` exceeds {MAX_WILDCARD_CHARS} characters"
            ))
        })
    }

    fn sum(&mut self) -> Result {
        self.arithmetic(
            &[("+", Operator::Add), ("-", Operator::Subtract)],
            Self::product,
        )
    }

    fn product(&mut self) -> Result {
        self.arithmetic(
            &[("*", Operator::Multiply), ("/", Operator::Divide)],
            Self::unary,
        )
    }

    fn arithmetic(&mut self, operators: &[(&str, Operator)], operand: Rule<'a>) -> Result {
        let start = self.peek();
        let first = operand(self)?;

        let mut rest = Vec::new();
        while let Some(operator) = self.eat_any(operators) {
            if matches!(operator, Operator::Add)
                && [start.kind, self.peek().kind].contains(&Kind::String)
            {
                return Err(
                    start.error("string concatenation is an unsupported ActiveMQ extension")
                );
            }
            rest.push((operator, self.typed(Type::Number, operand)?));
        }

        rest.shrink_to_fit();
        Ok(if rest.is_empty() {
            first
        } else {
            Expr::Arithmetic(Type::Number.check(first, start)?.into(), rest)
        })
    }

    fn unary(&mut self) -> Result {
        if self.eat("(") {
            let expr = self.nested(Self::or)?;
            return self.require(")").map(|()| expr);
        }

        let sign = self.eat_any(&[("+", 1), ("-", -1)]);
        match (sign, self.peek().kind) {
            (_, Kind::Number) => self.number(sign == Some(-1)),
            (Some(sign), _) => {
                let operand = self.nested(|parser| parser.typed(Type::Number, Self::unary))?;
                let factor = Expr::Number(Number::Int(sign));
                Ok(Expr::Arithmetic(
                    operand.into(),
                    vec![(Operator::Multiply, factor)],
                ))
            }
            (_, Kind::String) => self.string().map(Expr::String),
            (_, Kind::Identifier) => self.field().map(Expr::Field),
            _ if self.eat("TRUE") => Ok(Expr::Boolean(true)),
            _ if self.eat("FALSE") => Ok(Expr::Boolean(false)),
            _ if self.peek().is("NULL") => Err(self
                .peek()
                .error("use IS NULL or IS NOT NULL to test for NULL")),
            _ => Err(self.peek().expected("an expression")),
        }
    }

    fn number(&mut self, negative: bool) -> Result {
        let token = self.advance();
        let number = Number::parse(token.text, negative).map(Expr::Number);
        number.ok_or_else(|| token.error(format!("number {token} is malformed or out of range")))
    }

    fn string(&mut self) -> Result<String> {
        match self.advance() {
            Token {
                kind: Kind::String,
                text,
                ..
            } => Ok(text[1..text.len() - 1].replace("''", "'")),
            token => Err(token.expected("a string literal")),
        }
    }

    fn field(&mut self) -> Result<Field> {
        let name = self.advance();
        let next = self.peek();

        if next.is("(") {
            return Err(name.error(format!(
                "cannot call {name}: functions are an unsupported ActiveMQ extension"
            )));
        }
        if next.kind == Kind::String && (name.is("XPATH") || name.is("XQUERY")) {
            return Err(name.error(format!("{name} is an unsupported ActiveMQ extension")));
        }

        Field::resolve(name.text).ok_or_else(|| {
            name.expected(
                "a property, JMSDeliveryMode, JMSPriority, JMSMessageID, JMSTimestamp, JMSCorrelationID or JMSType",
            )
        })
    }

    fn typed(&mut self, expected: Type, rule: Rule<'a>) -> Result {
        let start = self.peek();
        expected.check(rule(self)?, start)
    }

    /// Parses a nested expression with `rule`, and fails if the nesting exceeds `MAX_DEPTH`.
    ///
    /// Every recursive rule must use this method, so that no input can overflow the stack.
    fn nested(&mut self, rule: Rule<'a>) -> Result {
        if self.depth == MAX_DEPTH {
            return Err(self
                .peek()
                .error(format!("nesting exceeds {MAX_DEPTH} levels")));
        }
        self.depth += 1;
        let result = rule(self);
        self.depth -= 1;
        result
    }

    fn peek(&self) -> Token<'a> {
        self.tokens[self.position]
    }

    fn advance(&mut self) -> Token<'a> {
        let token = self.peek();
        self.position += usize::from(token.kind != Kind::End);
        token
    }

    fn eat(&mut self, text: &str) -> bool {
        let found = self.peek().is(text);
        self.position += usize::from(found);
        found
    }

    fn eat_any<T: Copy>(&mut self, choices: &[(&str, T)]) -> Option<T> {
        choices
            .iter()
            .find_map(|&(text, value)| self.eat(text).then_some(value))
    }

    fn require(&mut self, text: &str) -> Result<()> {
        if self.eat(text) {
            Ok(())
        } else {
            Err(self.peek().expected(&format!("`{text}`")))
        }
    }
}
