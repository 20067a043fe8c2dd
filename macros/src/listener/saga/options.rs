//! Parses the arguments of `#[saga(…)]`.

use darling::ast::NestedMeta;
use darling::util::path_to_string;
use darling::{Error, FromMeta, Result};
use proc_macro2::TokenStream;
use quote::quote;
use syn::{Expr, Meta, Type};

use crate::listener::arguments::{self, Listener};
use crate::listener::type_dispatch::default_id;

const KEYS: &[&str] = &[
    "key",
    "key_type",
    "header",
    "name",
    "data_source",
    "upgrades_from",
];

pub(super) struct Options {
    pub(super) name: String,
    pub(super) correlation: Option<Correlation>,
    pub(super) key_type: Option<Expr>,
    /// The listener of the methods that have no destination of their own.
    pub(super) listener: Option<Listener>,
    pub(super) data_source: Option<String>,
    /// The former types of the state, oldest first.
    pub(super) upgrades_from: Vec<Expr>,
}

/// Where a message has the key of its instance.
pub(super) enum Correlation {
    /// What follows the payload to get the key, such as `.order.id` or `.id()`. Empty if the
    /// payload is the key.
    Field(TokenStream),
    Header(String),
}

impl Options {
    pub(super) fn parse(arguments: TokenStream, owner: &Type) -> Result<Self> {
        let mut options = Self {
            name: default_id(owner),
            correlation: None,
            key_type: None,
            listener: None,
            data_source: None,
            upgrades_from: Vec::new(),
        };
        let items = NestedMeta::parse_meta_list(arguments)?;
        let mut errors = Error::accumulator();
        let (settings, own): (Vec<_>, Vec<_>) = items
            .into_iter()
            .partition(|item| has_key(item, arguments::KEYS) && !has_key(item, KEYS));
        for item in own {
            errors.handle(options.add(&item).map_err(|error| error.with_span(&item)));
        }
        if !settings.is_empty() {
            options.listener = errors.handle(parse_listener(&settings));
        }
        errors.finish_with(options)
    }

    fn add(&mut self, item: &NestedMeta) -> Result<()> {
        let NestedMeta::Meta(meta) = item else {
            return Err(Error::custom(
                "expected a key and its value, such as `key = order_id`",
            ));
        };

        match path_to_string(meta.path()).as_str() {
            "key" | "header" => Correlation::set(&mut self.correlation, meta)?,
            "key_type" => self.key_type = Some(meta.require_name_value()?.value.clone()),
            "name" => self.name = parse_name(meta)?,
            "data_source" => self.data_source = Some(String::from_meta(meta)?),
            "upgrades_from" => match meta.require_name_value().map(|pair| &pair.value) {
                Ok(Expr::Array(types)) => {
                    self.upgrades_from = types.elems.iter().cloned().collect();
                }
                _ => {
                    return Err(Error::custom(
                        "`upgrades_from` takes a list of types, such as `[CheckoutV1]`",
                    ));
                }
            },
            unknown => {
                return Err(Error::unknown_field_with_alts(
                    unknown,
                    KEYS.iter().chain(arguments::KEYS),
                ));
            }
        }
        Ok(())
    }
}

impl Correlation {
    /// Parses `key = …` or `header = …` into `slot`.
    pub(super) fn set(slot: &mut Option<Self>, meta: &Meta) -> Result<()> {
        if slot.is_some() {
            return Err(
                Error::custom("the key is given twice; keep either `key` or `header`")
                    .with_span(meta),
            );
        }

        let parsed = match meta.require_name_value().map(|pair| &pair.value) {
            _ if meta.path().is_ident("header") => {
                let name = String::from_meta(meta)?;
                if ["JMSMessageID", "JMSXUserID"].contains(&name.as_str()) {
                    let text = "this header changes when the saga stores and resends a message; take the key from the payload or a property";
                    return Err(Error::custom(text).with_span(meta));
                }
                Self::Header(name)
            }
            Ok(Expr::Path(whole)) if whole.path.is_ident("self") => Self::Field(TokenStream::new()),
            Ok(field) if is_field(field) => Self::Field(quote!(.#field)),
            _ => {
                let text = "`key` takes a field or a method of the payload; write `key = order_id`, or `header = \"…\"` for a header";
                return Err(Error::custom(text).with_span(meta));
            }
        };
        *slot = Some(parsed);
        Ok(())
    }
}

/// Returns whether `item` sets one of `keys`, or the table that it is in.
pub(super) fn has_key(item: &NestedMeta, keys: &[&str]) -> bool {
    let NestedMeta::Meta(meta) = item else {
        return false;
    };
    keys.iter()
        .filter_map(|key| key.split('.').next())
        .any(|key| meta.path().is_ident(key))
}

/// Parses the settings of one of the saga's listeners.
pub(super) fn parse_listener(settings: &[NestedMeta]) -> Result<Listener> {
    let has = |key| settings.iter().any(|item| has_key(item, &[key]));
    if !has("topic") || has("shared") {
        return Listener::parse(quote!(#(#settings),*));
    }
    // The subscription is shared by default, which allows `concurrency`. The configuration can
    // still decide otherwise.
    let mut listener = Listener::parse(quote!(#(#settings,)* shared))?;
    listener.settings.retain(|setting| setting.key != "shared");
    Ok(listener)
}

fn is_field(expression: &Expr) -> bool {
    match expression {
        Expr::Path(path) => path.path.get_ident().is_some(),
        Expr::Field(field) => is_field(&field.base),
        Expr::Call(call) => call.args.is_empty() && is_field(&call.func),
        Expr::MethodCall(call) => is_field(&call.receiver),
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
    Err(Error::custom(
        "invalid `name`; use 1 to 100 letters, digits, `_` and `-`",
    ))
}
