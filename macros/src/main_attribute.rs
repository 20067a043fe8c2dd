//! Implements the `#[corriere::main]` attribute.

use proc_macro2::TokenStream;
use quote::quote;
use syn::{Error, ItemFn};

/// Generates a `main` that runs the async function on a tokio runtime. Invalid input expands to a
/// compile error.
pub(crate) fn expand(arguments: TokenStream, item: &TokenStream) -> TokenStream {
    match parse(arguments, item) {
        Ok(function) => {
            let ItemFn {
                attrs,
                vis,
                sig,
                block,
                ..
            } = &function;
            let name = &sig.ident;
            quote! {
                #(#attrs)*
                #vis fn #name() -> ::std::process::ExitCode {
                    #sig #block
                    ::corriere::__private::run_main(#name())
                }
            }
        }
        Err(error) => {
            let error = error.to_compile_error();
            // Keep the item in an anonymous scope so that it is still type-checked. Add an empty
            // `main` to avoid a misleading "main function not found" error.
            quote! {
                #error
                #[allow(dead_code)]
                const _: () = { #item };
                fn main() {}
            }
        }
    }
}

fn parse(arguments: TokenStream, item: &TokenStream) -> Result<ItemFn, Error> {
    if !arguments.is_empty() {
        return Err(Error::new_spanned(
            arguments,
            "`#[corriere::main]` takes no arguments",
        ));
    }

    let function: ItemFn = syn::parse2(item.clone()).map_err(|_| {
        Error::new_spanned(
            item,
            "`#[corriere::main]` can only be applied to `async fn main`",
        )
    })?;
    if function.sig.ident != "main" {
        return Err(Error::new_spanned(
            &function.sig.ident,
            "`#[corriere::main]` can only be applied to `async fn main`; call other functions from \
             `main`, or use `tokio::runtime::Runtime::block_on`",
        ));
    }

    if function.sig.asyncness.is_none() {
        return Err(Error::new_spanned(
            function.sig.fn_token,
            "`#[corriere::main]` requires an async function; write `async fn main`",
        ));
    }
    if let Some(argument) = function.sig.inputs.first() {
        return Err(Error::new_spanned(argument, "`main` takes no arguments"));
    }

    if !function.sig.generics.params.is_empty() {
        return Err(Error::new_spanned(
            &function.sig.generics,
            "`main` cannot be generic",
        ));
    }
    Ok(function)
}
