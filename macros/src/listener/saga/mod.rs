//! Implements `#[saga]`, which turns the methods of a state type into listeners.

mod emit;
mod inputs;
mod invoke;
mod method;
mod options;
mod sends;

use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::quote;
use syn::{ImplItem, ItemImpl};

use self::method::{Method, has_role};
use self::options::Options;
use super::methods::check_block;
use crate::argument::both;

/// Emits the `impl` block and the definitions of its listeners. Without `has_sql`, the saga types
/// do not exist.
pub(crate) fn expand(arguments: TokenStream, item: &TokenStream, has_sql: bool) -> TokenStream {
    let Ok(mut block) = syn::parse2::<ItemImpl>(item.clone()) else {
        let text = "`#[corriere::saga]` can only be applied to an `impl` block; move it to the `impl` of the state type";
        let error = Error::custom(text).write_errors();
        return quote!(#error #item);
    };
    // The method bodies refer to these constants, so a saga with errors needs them too.
    let timeouts = if has_sql {
        emit::timeout_constants(&block)
    } else {
        TokenStream::new()
    };
    let expanded = expand_block(arguments, &mut block, has_sql).unwrap_or_else(Error::write_errors);
    quote!(#block #expanded #timeouts)
}

fn expand_block(
    arguments: TokenStream,
    block: &mut ItemImpl,
    has_sql: bool,
) -> Result<TokenStream> {
    let options = Options::parse(arguments, &block.self_ty);
    let (options, ((), methods)) = both(options, both(check_block(block), parse_methods(block)))?;
    let inputs = inputs::group(&options, &methods)?;
    if !has_sql {
        return Err(Error::custom(
            "a saga needs a database; enable the Cargo feature `sqlite`, `postgres` or `mysql` of `corriere`",
        ));
    }
    Ok(emit::saga(
        &block.self_ty,
        &options,
        &inputs,
        &sends::destinations(block),
    ))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_that_changes_in_a_stored_copy_cannot_be_the_key() {
        let item = quote! {
            impl Order {
                #[start(queue = "orders")]
                async fn placed() -> Self {
                    Self
                }
            }
        };
        for (header, is_refused) in [
            ("JMSMessageID", true),
            ("JMSXUserID", true),
            ("JMSCorrelationID", false),
        ] {
            let expanded = expand(quote!(header = #header), &item, true).to_string();
            assert_eq!(
                expanded.contains("this header changes when the saga"),
                is_refused,
                "{expanded}"
            );
        }
    }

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
        assert!(
            expanded.contains("a saga needs a database; enable the Cargo feature"),
            "{expanded}"
        );
        assert!(!expanded.contains("__private"), "{expanded}");
    }
}
