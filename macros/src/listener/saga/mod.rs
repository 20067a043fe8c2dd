//! Implements `#[saga]`, which turns the methods of a state type into listeners.

mod emit;
mod method;
mod options;
mod sends;

use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::quote;
use syn::{ImplItem, ItemImpl};

use self::method::{Method, Role, has_role};
use self::options::Options;
use super::methods::check_block;
use crate::argument::both;

/// Emits the `impl` block and the definitions of its listeners. Without `has_sql`, the saga types do not exist.
pub(crate) fn expand(arguments: TokenStream, item: &TokenStream, has_sql: bool) -> TokenStream {
    let Ok(mut block) = syn::parse2::<ItemImpl>(item.clone()) else {
        let text = "`#[corriere::saga]` can only be applied to an `impl` block; move it to the `impl` of the state type";
        let error = Error::custom(text).write_errors();
        return quote!(#error #item);
    };
    // The method bodies refer to these constants, so leaving them out would cause further errors.
    let placeholders = if has_sql { emit::placeholder_timeouts(&block) } else { TokenStream::new() };
    let expanded = expand_block(arguments, &mut block, has_sql).unwrap_or_else(|error| {
        let error = error.write_errors();
        quote!(#error #placeholders)
    });
    quote!(#block #expanded)
}

fn expand_block(arguments: TokenStream, block: &mut ItemImpl, has_sql: bool) -> Result<TokenStream> {
    let options = Options::parse(arguments, &block.self_ty);
    let (options, ((), methods)) = both(options, both(check_block(block), parse_methods(block)))?;
    check_methods(&options, &methods)?;
    if !has_sql {
        return Err(Error::custom(
            "a saga needs a database; enable the Cargo feature `sqlite`, `postgres` or `mysql` of `corriere`",
        ));
    }
    Ok(emit::saga(&block.self_ty, &options, &methods, &sends::destinations(block)))
}

fn parse_methods(block: &mut ItemImpl) -> Result<Vec<Method>> {
    let mut errors = Error::accumulator();
    let mut methods = Vec::new();
    for item in &mut block.items {
        if let ImplItem::Fn(item) = item
            && has_role(item)
        {
            methods.extend(errors.handle(Method::parse(item, &block.self_ty)));
        }
    }
    errors.finish_with(methods)
}

fn check_methods(options: &Options, methods: &[Method]) -> Result<()> {
    let mut starts = methods.iter().filter(|method| method.role == Role::Start);
    if starts.next().is_none() {
        return Err(Error::custom(
            "this saga never starts; add a `#[start(queue = …)]` method that returns `Self`",
        ));
    }
    if let Some(second) = starts.next() {
        let text =
            "a saga has only one `#[start]` method; use `#[on]` here, whose messages wait for the start";
        return Err(Error::custom(text).with_span(&second.function.name));
    }
    for method in methods.iter().filter(|method| method.role != Role::Timeout) {
        let text = match method.correlation(options) {
            None => "the saga has no key; add `key = FIELD` or `header = \"…\"` to `#[corriere::saga(…)]`",
            Some(options::Correlation::Field(_)) if !method.has_payload_position() => {
                "the key is a field of the payload; make the payload the first argument after `self`, or add \
                 `header = \"…\"` to this method's attribute"
            }
            Some(_) => continue,
        };
        return Err(Error::custom(text).with_span(&method.function.name));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `ui` tests cannot check this, because they are built with a database.
    #[test]
    fn missing_database_feature_is_the_only_error() {
        let item = quote! {
            impl Order {
                #[start(queue = "orders")]
                async fn placed() -> Self {
                    Self
                }

                #[timeout]
                async fn overdue(&mut self) {}
            }
        };
        let expanded = expand(quote!(header = "id"), &item, false).to_string();
        assert_eq!(expanded.matches("compile_error").count(), 1, "{expanded}");
        assert!(expanded.contains("a saga needs a database; enable the Cargo feature"), "{expanded}");
        assert!(!expanded.contains("__private"), "{expanded}");
    }
}
