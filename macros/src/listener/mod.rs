//! Implements the `#[jms_listener]`, `#[jms_listeners]` and `#[scheduled]` attributes.

mod ack_mode;
mod arguments;
mod concurrency;
mod emit;
mod function;
mod header;
mod invoke;
pub(crate) mod methods;
#[cfg(test)]
mod parity_tests;
pub(crate) mod saga;
mod type_dispatch;

use darling::ast::NestedMeta;
use darling::{Error, Result};
use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::{Item, ItemFn, ItemImpl, TraitItemFn};

use crate::argument::both;
use arguments::{Listener, is_schedule};
use emit::Handler;
use function::Function;

/// Emits the annotated item and its listener definitions. The item is emitted even if expansion
/// fails, so that IDEs can still resolve it.
pub(crate) fn expand(arguments: TokenStream, item: &TokenStream) -> TokenStream {
    if let Ok(mut function) = syn::parse2::<ItemFn>(item.clone()) {
        let expanded =
            expand_function(arguments, &mut function).unwrap_or_else(Error::write_errors);
        return quote!(#function #expanded);
    }
    if let Ok(mut block) = syn::parse2::<ItemImpl>(item.clone()) {
        let expanded =
            type_dispatch::expand(arguments, &mut block).unwrap_or_else(Error::write_errors);
        return quote!(#block #expanded);
    }
    let error = not_a_function(item).write_errors();
    quote!(#error #item)
}

/// Expands a job, which is a listener with a schedule.
pub(crate) fn expand_job(arguments: TokenStream, item: &TokenStream) -> TokenStream {
    if let Err(error) = check_job(arguments.clone(), item) {
        let error = error.write_errors();
        return quote!(#error #item);
    }
    expand(arguments, item)
}

fn check_job(arguments: TokenStream, item: &TokenStream) -> Result<()> {
    if NestedMeta::parse_meta_list(arguments)?
        .into_iter()
        .filter(is_schedule)
        .count()
        != 1
    {
        return Err(Error::custom(
            "a job needs one schedule; expected `cron = \"0 3 * * *\"` or `every = \"30s\"`",
        ));
    }
    match syn::parse2::<ItemFn>(item.clone()) {
        Ok(function) if function.sig.asyncness.is_some() && function.sig.receiver().is_none() => {
            Ok(())
        }
        _ => Err(Error::custom(
            "`#[corriere::scheduled]` can only be applied to an `async fn` without `self`",
        )),
    }
}

/// Generates a type that is named after the function and holds its `ListenerDef` constants.
fn expand_function(arguments: TokenStream, item: &mut ItemFn) -> Result<TokenStream> {
    let listeners = Listener::take_all(Some(arguments), &mut item.attrs);
    let (listeners, function) = both(
        listeners,
        Function::parse(&mut item.sig, &mut item.block, None),
    )?;
    let mut owner = function.name.clone();
    owner.set_span(Span::call_site().located_at(owner.span()));
    let documentation = format!("The listener that calls [`fn@{owner}`].");
    let visibility = &item.vis;
    let declaration = quote_spanned!(owner.span()=> enum #owner {});
    let definitions = emit::listeners(
        &owner,
        "DEF",
        &Handler::from_function(&function),
        &listeners,
    );
    let count = listeners.len();
    let names = emit::constant_names("DEF", &listeners);
    let list = (count > 1).then(|| {
        quote! {
            impl #owner {
                /// All of the function's listener definitions, in attribute order.
                pub const DEFS: ::corriere::__private::ListenerDef =
                    ::corriere::__private::ListenerDef::group(|| ::std::vec![#(Self::#names),*]);
            }
        }
    });
    Ok(quote! {
        #[doc = #documentation]
        #visibility #declaration
        #definitions
        #list
    })
}

fn not_a_function(item: &TokenStream) -> Error {
    let kind = match syn::parse2::<Item>(item.clone()) {
        Ok(Item::Struct(_) | Item::Enum(_) | Item::Union(_)) => "a type",
        Ok(Item::Mod(_)) => "a module",
        Ok(Item::Trait(_)) => "a trait",
        Ok(Item::Const(_) | Item::Static(_)) => "a constant",
        _ if syn::parse2::<TraitItemFn>(item.clone()).is_ok() => "a method without a body",
        _ => "another kind of item",
    };
    Error::custom(format!(
        "`#[jms_listener]` can only be applied to a function with a body or to an `impl` block; found {kind}"
    ))
    .with_span(item)
}
