//! Implements the `#[corriere::test]` attribute.

use proc_macro2::TokenStream;
use quote::quote;
use syn::ext::IdentExt;
use syn::{Error, FnArg, Ident, ItemFn};

/// Generates a test that calls the function with a new `TestApp`. Invalid input expands to a
/// compile error.
pub(crate) fn expand(arguments: TokenStream, item: &TokenStream) -> TokenStream {
    match has_faults(arguments).and_then(|has_faults| Ok((has_faults, parse(item)?))) {
        Ok((
            has_faults,
            ItemFn {
                attrs,
                vis,
                sig,
                block,
                ..
            },
        )) => {
            let name = &sig.ident;
            let (output, run) = if has_faults {
                // The kit reads the result of each run itself.
                let text = name.unraw().to_string();
                (
                    None,
                    quote! { ::corriere::__private::run_test_with_faults(#text, #name); },
                )
            } else {
                (
                    Some(&sig.output),
                    quote! { ::corriere::__private::run_test(#name) },
                )
            };
            quote! {
                #(#attrs)*
                #[::core::prelude::v1::test]
                #vis fn #name() #output {
                    #sig #block
                    #run
                }
            }
        }
        Err(error) => {
            let error = error.to_compile_error();
            quote! { #error #item }
        }
    }
}

/// Generates the error for a build without the test kit. Omits the function, which would cause
/// further errors about the missing `TestApp`.
pub(crate) fn expand_without_kit() -> TokenStream {
    let message = "`#[corriere::test]` requires the `testing` feature; add `corriere` with \
                   `features = [\"testing\"]` to `[dev-dependencies]`";
    quote! { #[cfg(test)] ::core::compile_error!(#message); }
}

fn has_faults(arguments: TokenStream) -> Result<bool, Error> {
    if arguments.is_empty() {
        return Ok(false);
    }
    match syn::parse2::<Ident>(arguments.clone()) {
        Ok(argument) if argument == "faults" => Ok(true),
        _ => Err(Error::new_spanned(
            arguments,
            "`#[corriere::test]` takes only the argument `faults`",
        )),
    }
}

fn parse(item: &TokenStream) -> Result<ItemFn, Error> {
    let function: ItemFn = syn::parse2(item.clone()).map_err(|_| {
        Error::new_spanned(
            item,
            "`#[corriere::test]` can only be applied to `async fn name(app: TestApp)`",
        )
    })?;
    if function.sig.asyncness.is_none() {
        return Err(Error::new_spanned(
            function.sig.fn_token,
            "`#[corriere::test]` requires an async function; write `async fn name(app: TestApp)`",
        ));
    }

    if !function.sig.generics.params.is_empty() {
        return Err(Error::new_spanned(
            &function.sig.generics,
            "a test cannot be generic",
        ));
    }

    let mut inputs = function.sig.inputs.iter();
    match (inputs.next(), inputs.next()) {
        (Some(FnArg::Typed(_)), None) => Ok(function),
        (None, _) => Err(Error::new_spanned(
            &function.sig.ident,
            "a `#[corriere::test]` function must take the argument `app: TestApp`",
        )),
        (Some(FnArg::Receiver(extra)), _) => Err(Error::new_spanned(
            extra,
            "a `#[corriere::test]` function takes exactly one argument: `app: TestApp`",
        )),
        (Some(_), Some(extra)) => Err(Error::new_spanned(
            extra,
            "a `#[corriere::test]` function takes exactly one argument: `app: TestApp`",
        )),
    }
}
