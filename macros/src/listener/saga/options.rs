//! Parses the arguments of `#[saga(…)]`.

use darling::ast::NestedMeta;
use darling::util::path_to_string;
use darling::{Error, FromMeta, Result};
use proc_macro2::TokenStream;
use quote::ToTokens;
use syn::{Expr, Meta, Type};

use crate::listener::type_dispatch::default_id;

const KEYS: &[&str] = &["key", "header", "name", "data_source", "upgrades_from"];

pub(super) struct Options {
    pub(super) name: String,
    pub(super) correlation: Option<Correlation>,
    pub(super) data_source: Option<String>,
    /// The former types of the state, oldest first.
    pub(super) upgrades_from: Vec<Expr>,
}

/// Where a message has the key of its instance.
pub(super) enum Correlation {
    /// A field of the payload, such as `order.id`.
    Field(TokenStream),
    Header(String),
}

impl Options {
    pub(super) fn parse(arguments: TokenStream, owner: &Type) -> Result<Self> {
        let mut options =
            Self { name: default_id(owner), correlation: None, data_source: None, upgrades_from: Vec::new() };
        let mut errors = Error::accumulator();
        for item in NestedMeta::parse_meta_list(arguments)? {
            errors.handle(options.add(&item).map_err(|error| error.with_span(&item)));
        }
        errors.finish_with(options)
    }

    fn add(&mut self, item: &NestedMeta) -> Result<()> {
        let NestedMeta::Meta(meta) = item else {
            return Err(Error::custom("expected a key and its value, such as `key = order_id`"));
        };
        match path_to_string(meta.path()).as_str() {
            "key" | "header" => Correlation::set(&mut self.correlation, meta)?,
            "name" => self.name = parse_name(meta)?,
            "data_source" => self.data_source = Some(String::from_meta(meta)?),
            "upgrades_from" => match meta.require_name_value().map(|pair| &pair.value) {
                Ok(Expr::Array(types)) => self.upgrades_from = types.elems.iter().cloned().collect(),
                _ => {
                    return Err(Error::custom(
                        "`upgrades_from` takes a list of types, such as `[CheckoutV1]`",
                    ));
                }
            },
            unknown => return Err(Error::unknown_field_with_alts(unknown, KEYS)),
        }
        Ok(())
    }
}

impl Correlation {
    /// Parses `key = …` or `header = …` into `slot`.
    pub(super) fn set(slot: &mut Option<Self>, meta: &Meta) -> Result<()> {
        if slot.is_some() {
            return Err(
                Error::custom("the key is given twice; keep either `key` or `header`").with_span(meta)
            );
        }
        let parsed = match meta.require_name_value().map(|pair| &pair.value) {
            _ if meta.path().is_ident("header") => Self::Header(String::from_meta(meta)?),
            Ok(field) if is_field(field) => Self::Field(field.to_token_stream()),
            _ => {
                let text = "`key` takes a field of the payload; write `key = order_id`, or `header = \"…\"` for a header";
                return Err(Error::custom(text).with_span(meta));
            }
        };
        *slot = Some(parsed);
        Ok(())
    }
}

fn is_field(expression: &Expr) -> bool {
    match expression {
        Expr::Path(path) => path.path.get_ident().is_some(),
        Expr::Field(field) => is_field(&field.base),
        Expr::Group(group) => is_field(&group.expr),
        _ => false,
    }
}

/// Parses the saga's name, which becomes a part of queue names and listener ids.
fn parse_name(meta: &Meta) -> Result<String> {
    let name = String::from_meta(meta)?;
    let is_valid = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-');
    if (1..=100).contains(&name.len()) && name.chars().all(is_valid) {
        return Ok(name);
    }
    Err(Error::custom("invalid `name`; use 1 to 100 letters, digits, `_` and `-`"))
}
