//! Implements `#[jms_listeners]`, which turns methods of a bean into listeners.

use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::quote;
use syn::{ImplItem, ImplItemFn, ItemImpl, Type};

use super::arguments::{Listener, constant_name};
use super::emit::{self, Handler};
use super::function::Function;
use crate::argument::{both, has_name};

/// Emits the `impl` block and the definitions of its listeners.
pub(crate) fn expand(arguments: &TokenStream, item: &TokenStream) -> TokenStream {
    let Ok(mut block) = syn::parse2::<ItemImpl>(item.clone()) else {
        let text = "`#[jms_listeners]` can only be applied to an `impl` block; use `#[jms_listener]` on a function";
        let error = Error::custom(text).write_errors();
        return quote!(#error #item);
    };

    let mut errors = Error::accumulator();
    errors.handle(check_block(&block));
    let methods: Vec<_> = annotated(&mut block.items, "jms_listener")
        .map(|method| errors.handle(expand_method(method, &block.self_ty)))
        .collect();
    if !arguments.is_empty() {
        let text = "`#[jms_listeners]` takes no arguments; put them in `#[jms_listener(…)]` on each method";
        errors.push(Error::custom(text).with_span(arguments));
    } else if methods.is_empty() {
        errors.push(Error::custom(
            "this `impl` block has no listeners; add `#[jms_listener(…)]` to a method",
        ));
    }

    let expanded = errors
        .finish()
        .map_or_else(Error::write_errors, |()| quote!(#(#methods)*));
    quote!(#block #expanded)
}

fn expand_method(method: &mut ImplItemFn, owner: &Type) -> Result<TokenStream> {
    let listeners = Listener::take_all(None, &mut method.attrs);
    let (listeners, function) = both(
        listeners,
        Function::parse(&mut method.sig, &mut method.block, Some(owner)),
    )?;
    let handler = Handler::from_function(&function);
    let definitions = emit::listeners(
        owner,
        &constant_name(&handler.default_id),
        &handler,
        &listeners,
    );
    let conditions = method
        .attrs
        .iter()
        .filter(|attribute| has_name(attribute, "cfg"));
    Ok(quote!(#(#conditions)* #definitions))
}

/// Returns the methods that have the attribute `name`.
pub(super) fn annotated<'a>(
    items: &'a mut [ImplItem],
    name: &str,
) -> impl Iterator<Item = &'a mut ImplItemFn> {
    items.iter_mut().filter_map(move |item| match item {
        ImplItem::Fn(method)
            if method
                .attrs
                .iter()
                .any(|attribute| has_name(attribute, name)) =>
        {
            Some(method)
        }
        _ => None,
    })
}

/// Rejects trait `impl` blocks and generic `impl` blocks. Listener methods need a concrete type,
/// because the application looks up the bean by type.
pub(super) fn check_block(block: &ItemImpl) -> Result<()> {
    if let Some((name, _)) = &block.trait_ {
        let text =
            "a trait method cannot be a listener; call it from a listener in a plain `impl` block";
        return Err(Error::custom(text).with_span(name));
    }
    if !block.generics.params.is_empty() {
        let text = "an `impl` block with listeners cannot be generic; name a concrete type, as in `impl Shop<Postgres>`";
        return Err(Error::custom(text).with_span(&block.generics.params));
    }
    Ok(())
}
