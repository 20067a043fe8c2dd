//! Implements the `#[corriere::bean]` attribute.

mod arguments;
mod constructor;
mod emit;

use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::{FnArg, ImplItem, ItemFn, ItemImpl, ItemStruct, Token, punctuated::Punctuated};

use crate::argument::{BeanNames, take_bean_names};
use arguments::Bean;
use constructor::Constructor;

/// Emits the annotated item and the code that registers it. The item is emitted even if expansion
/// fails, so that IDEs can still resolve it.
pub(crate) fn expand(arguments: TokenStream, item: &TokenStream) -> TokenStream {
    if let Ok(mut implementation) = syn::parse2::<ItemImpl>(item.clone()) {
        let names = constructor_inputs(&mut implementation).map(take_bean_names);
        let constructor = || Constructor::from_impl(&implementation, names);
        return expand_item(&implementation, arguments, constructor);
    }
    if let Ok(mut function) = syn::parse2::<ItemFn>(item.clone()) {
        let names = take_bean_names(&mut function.sig.inputs);
        return expand_item(&function, arguments, || {
            Constructor::from_function(&function, names)
        });
    }
    if let Ok(structure) = syn::parse2::<ItemStruct>(item.clone()) {
        return expand_item(&structure, arguments, || {
            Constructor::from_struct(&structure)
        });
    }
    let error = Error::custom(
        "`#[corriere::bean]` can only be applied to a struct that derives `Deserialize`, to an \
         `impl` block with a `new` function, or to a function that returns the bean",
    );
    let error = error.with_span(item).write_errors();
    quote!(#item #error)
}

/// Emits `item`, followed by its bean registration or by compile errors. The constructor is parsed
/// even if the attribute is invalid, so that all errors are reported together.
fn expand_item(
    item: &impl ToTokens,
    arguments: TokenStream,
    constructor: impl FnOnce() -> Result<Constructor>,
) -> TokenStream {
    let mut errors = Error::accumulator();
    let bean = errors.handle(Bean::parse(arguments));
    let constructor = errors.handle(constructor());
    let emitted = match errors.finish() {
        Ok(()) => bean
            .zip(constructor)
            .map(|(bean, constructor)| emit::registration(&bean, &constructor)),
        Err(error) => Some(error.write_errors()),
    };
    quote!(#item #emitted)
}

/// Returns the parameters of the `new` function in the `impl` block, if there is one.
fn constructor_inputs(implementation: &mut ItemImpl) -> Option<&mut Punctuated<FnArg, Token![,]>> {
    implementation.items.iter_mut().find_map(|item| match item {
        ImplItem::Fn(function) if function.sig.ident == "new" => Some(&mut function.sig.inputs),
        _ => None,
    })
}

fn no_names() -> BeanNames {
    BeanNames {
        names: Vec::new(),
        errors: Ok(()),
    }
}
