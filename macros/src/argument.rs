//! Parses listener and constructor arguments, including `#[bean("name")]`.

use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::quote;
use syn::punctuated::Punctuated;
use syn::{Attribute, FnArg, LitStr, Meta, Pat, PatType, Token, Type};

/// A parsed function argument.
pub(crate) struct Argument {
    /// The argument name, or `None` if the argument is a destructuring pattern.
    pub(crate) name: Option<String>,
    /// The name of the bean to inject, if the argument has a `#[bean("name")]` attribute.
    pub(crate) bean: Option<LitStr>,
    pub(crate) ty: Type,
}

/// Removes the `#[bean("name")]` attributes from the arguments and returns the names.
pub(crate) fn take_bean_names(inputs: &mut Punctuated<FnArg, Token![,]>) -> BeanNames {
    let mut errors = Error::accumulator();
    let names = inputs.iter_mut().map(|input| {
        let attributes = match input {
            FnArg::Receiver(receiver) => &mut receiver.attrs,
            FnArg::Typed(argument) => &mut argument.attrs,
        };
        let names: Vec<_> = attributes
            .extract_if(.., |attribute| has_name(attribute, "bean"))
            .collect();
        if let Some(second) = names.get(1) {
            errors.push(Error::custom("duplicate `#[bean]` attribute").with_span(second));
        }
        names
            .first()
            .and_then(|attribute| errors.handle(bean_name(attribute)))
    });
    let names = names.collect();
    BeanNames {
        names,
        errors: errors.finish(),
    }
}

/// The bean name that each argument specifies explicitly (if any), and the errors from parsing
/// those names.
pub(crate) struct BeanNames {
    pub(crate) names: Vec<Option<LitStr>>,
    pub(crate) errors: Result<()>,
}

impl Argument {
    pub(crate) fn new(argument: &PatType, bean: Option<LitStr>) -> Self {
        Self {
            name: plain_name(&argument.pat),
            bean,
            ty: (*argument.ty).clone(),
        }
    }

    /// Generates the `BeanArgument` metadata for this argument. `requests` is an expression that
    /// lists the beans that the argument needs.
    pub(crate) fn emit(&self, requests: &TokenStream) -> TokenStream {
        let option = |text: Option<TokenStream>| match text {
            Some(text) => quote!(::core::option::Option::Some(#text)),
            None => quote!(::core::option::Option::None),
        };
        let name = option(self.name.as_ref().map(|name| quote!(#name)));
        let bean = option(self.bean.as_ref().map(|bean| quote!(#bean)));
        quote!(::corriere::__private::BeanArgument { name: #name, bean: #bean, requests: #requests })
    }
}

/// Returns whether the last segment of the attribute's path is `name`.
pub(crate) fn has_name(attribute: &Attribute, name: &str) -> bool {
    attribute
        .path()
        .segments
        .last()
        .is_some_and(|segment| segment.ident == name)
}

fn bean_name(attribute: &Attribute) -> Result<LitStr> {
    let expected = "`#[bean]` requires a bean name; expected `#[bean(\"name\")]`";
    let Meta::List(list) = &attribute.meta else {
        return Err(Error::custom(expected).with_span(attribute));
    };
    let name: LitStr = syn::parse2(list.tokens.clone())
        .map_err(|_| Error::custom(expected).with_span(attribute))?;
    if name.value().trim().is_empty() {
        return Err(Error::custom("bean name must not be empty").with_span(&name));
    }
    Ok(name)
}

/// Returns the argument name without `r#` or leading underscores: `_pool` becomes `pool`.
pub(crate) fn plain_name(pattern: &Pat) -> Option<String> {
    let Pat::Ident(name) = pattern else {
        return None;
    };
    let name = name.ident.to_string();
    let name = name
        .strip_prefix("r#")
        .unwrap_or(&name)
        .trim_start_matches('_');
    (!name.is_empty()).then(|| name.to_owned())
}

/// Combines the results of two parsers. If both parsers failed, the errors of both are reported.
pub(crate) fn both<A, B>(first: Result<A>, second: Result<B>) -> Result<(A, B)> {
    match (first, second) {
        (Err(first), Err(second)) => Err(Error::multiple(vec![first, second])),
        (first, second) => Ok((first?, second?)),
    }
}
