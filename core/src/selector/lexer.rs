//! Splits a message selector into tokens.

use std::fmt;

use super::SelectorError;
use crate::Properties;
use crate::internal::PropertiesInternals;

const KEYWORDS: [&str; 11] = [
    "NULL", "TRUE", "FALSE", "NOT", "AND", "OR", "BETWEEN", "LIKE", "IN", "IS", "ESCAPE",
];

/// Operators and punctuation, ordered longest first so that `<=` is matched before `<`.
const SYMBOLS: [&str; 13] = [
    "<>", "<=", ">=", "<", ">", "=", "+", "-", "*", "/", "(", ")", ",",
];

/// Unsupported syntax (ActiveMQ extensions and common mistakes), each paired with the error message
/// to report.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("--", "comments are an unsupported ActiveMQ extension"),
    ("/*", "comments are an unsupported ActiveMQ extension"),
    ("%", "the `%` operator is an unsupported ActiveMQ extension"),
    ("!=", "use `<>` instead of `!=`"),
    ("==", "use `=` instead of `==`"),
    ("\"", "string literals use single quotes"),
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    Identifier,
    /// A keyword, operator or punctuation mark.
    Reserved,
    Number,
    String,
    End,
}

#[derive(Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    /// Source text, including the quotes of a string literal.
    pub(super) text: &'a str,
    pub(super) column: usize,
}

impl Token<'_> {
    pub(super) fn is(&self, text: &str) -> bool {
        self.text.eq_ignore_ascii_case(text)
    }

    pub(super) fn error(&self, message: impl Into<String>) -> SelectorError {
        SelectorError::new(self.column, message)
    }

    pub(super) fn expected(&self, expected: &str) -> SelectorError {
        self.error(format!("expected {expected}, found {self}"))
    }
}

impl fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::End => f.write_str("the end of the selector"),
            Kind::String => f.write_str("a string literal"),
            _ if self.text.chars().count() > 40 => write!(f, "`{:.40}...`", self.text),
            _ => write!(f, "`{}`", self.text),
        }
    }
}

/// Splits a selector into tokens. The last token is always [`Kind::End`].
pub(super) fn tokenize(mut rest: &str) -> Result<Vec<Token<'_>>, SelectorError> {
    let mut tokens = Vec::new();
    let mut column = 1;

    loop {
        let trimmed = rest.trim_ascii_start();
        column += rest.len() - trimmed.len();
        let (kind, text) = scan(trimmed).map_err(|message| SelectorError::new(column, message))?;
        tokens.push(Token { kind, text, column });
        if kind == Kind::End {
            return Ok(tokens);
        }
        column += text.chars().count();
        rest = &trimmed[text.len()..];
    }
}

/// Returns the kind and source text of the token at the start of `rest`.
fn scan(rest: &str) -> Result<(Kind, &str), String> {
    let Some(first) = rest.chars().next() else {
        return Ok((Kind::End, ""));
    };
    if let Some(&(_, message)) = UNSUPPORTED
        .iter()
        .find(|(prefix, _)| rest.starts_with(prefix))
    {
        Err(message.into())
    } else if let Some(symbol) = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol)) {
        Ok((Kind::Reserved, symbol))
    } else if first == '\'' {
        let mut end = 0;
        while let Some(content) = rest[end..].strip_prefix('\'') {
            end += content.find('\'').ok_or("unterminated string literal")? + 2;
        }
        Ok((Kind::String, &rest[..end]))
    } else if rest
        .strip_prefix('.')
        .unwrap_or(rest)
        .starts_with(|c: char| c.is_ascii_digit())
    {
        let exponent = if matches!(rest.get(..2), Some("0x" | "0X")) {
            ['p', 'P']
        } else {
            ['e', 'E']
        };
        let text = take_while(rest, |before, c| match c {
            '+' | '-' => before.ends_with(exponent),
            _ => c.is_ascii_alphanumeric() || c == '.' || c == '_',
        });
        Ok((Kind::Number, text))
    } else if is_identifier(&[first]) {
        let text = take_while(rest, |_, c| {
            c.is_ascii_alphanumeric() || is_identifier(&['_', c])
        });
        let reserved = KEYWORDS
            .iter()
            .any(|keyword| keyword.eq_ignore_ascii_case(text));
        Ok((
            if reserved {
                Kind::Reserved
            } else {
                Kind::Identifier
            },
            text,
        ))
    } else {
        Err(format!("unexpected character {first:?}"))
    }
}

/// Returns whether `characters` form an identifier.
///
/// Identifiers follow the same rules as property names, so that a selector can refer to any valid
/// property.
fn is_identifier(characters: &[char]) -> bool {
    Properties::check_name(&String::from_iter(characters)).is_ok()
}

/// Returns the prefix of `text` that ends before the first character for which `accept` returns
/// `false`.
///
/// `accept` receives the text consumed so far and the next character.
fn take_while(text: &str, accept: impl Fn(&str, char) -> bool) -> &str {
    text.char_indices()
        .find(|&(at, c)| !accept(&text[..at], c))
        .map_or(text, |(at, _)| &text[..at])
}
