//! Code generation for `#[jms_listener]`.

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Ident, LitStr, Type};

use super::ack_mode::AckMode;
use super::arguments::{Destination, Listener, constant_name};
use super::function::Function;
use crate::argument::Argument;

/// Generates a type that is named after the handler function and holds its `ListenerDef` constants, along
/// with the code that registers each listener.
///
/// The output avoids `#[allow]` attributes, because they would conflict with a `#![forbid]` in the user's
/// crate. Helper items have a `__corriere` prefix to prevent name clashes, because macro hygiene does not
/// apply to item names.
pub(super) fn listeners(function: &Function, listeners: &[Listener]) -> TokenStream {
    let Function { name, visibility, .. } = function;
    let private = quote!(::corriere::__private);
    let documentation = format!("The listener that calls [`fn@{name}`].");
    let listener = {
        let mut listener = name.clone();
        listener.set_span(Span::call_site().located_at(name.span()));
        listener
    };
    let invoke = invoke(function);
    let arguments = check_arguments(function);
    let returned = check_return_type(function);
    let definitions: Vec<_> = listeners.iter().map(|listener| definition(function, listener)).collect();
    let hidden: Vec<_> =
        (0..listeners.len()).map(|index| format_ident!("__CORRIERE_DEFINITION_{index}")).collect();
    let constants = constants(listeners, &hidden);
    let item = quote_spanned!(listener.span()=> enum #listener {});
    quote! {
        #[doc = #documentation]
        #visibility #item

        const _: () = {
            use #private::{NoBody as _, NoContext as _, PlainReturn as _};

            #(const #hidden: #private::ListenerDef = #definitions;)*

            impl #listener {
                #constants
            }

            #(#private::inventory::submit! { #private::ListenerRegistration(&#hidden) })*

            #arguments
            #returned
            #invoke

            // Using the function as a value stops clippy from suggesting changes to its signature.
            let _ = #name;
        };
    }
}

fn constants(listeners: &[Listener], definitions: &[Ident]) -> TokenStream {
    if let [definition] = definitions {
        return quote! {
            /// The listener definition, for manual registration and tests.
            pub const DEF: ::corriere::__private::ListenerDef = #definition;
        };
    }
    let name = |listener: &Listener| {
        let name = listener.id.as_ref().map(|id| constant_name(id)).unwrap_or_default();
        Ident::new(&name, Span::call_site())
    };
    let names: Vec<Ident> = listeners.iter().map(name).collect();
    let count = listeners.len();
    quote! {
        #(
            /// One of the function's listener definitions, for manual registration and tests.
            pub const #names: ::corriere::__private::ListenerDef = #definitions;
        )*

        /// All of the function's listener definitions, in attribute order.
        pub const DEFS: [::corriere::__private::ListenerDef; #count] = [#(#definitions),*];
    }
}

fn definition(function: &Function, listener: &Listener) -> TokenStream {
    let private = quote!(::corriere::__private);
    let Function { name, blocking, arguments, returned, .. } = function;
    let id = listener.id.as_ref().map_or_else(|| plain_name(name), |id| id.as_ref().clone());
    let destination = match &listener.destination {
        Destination::Queue(queue) => quote!(#private::ListenerDestination::Queue(#queue)),
        Destination::Topic(topic) => quote!(#private::ListenerDestination::Topic(#topic)),
    };
    let acknowledge = option(listener.acknowledge.map(|acknowledge| {
        let variant = match acknowledge {
            AckMode::Auto => quote!(Auto),
            AckMode::Client => quote!(Client),
            AckMode::DupsOk => quote!(DupsOk),
            AckMode::Individual => quote!(Individual),
            AckMode::Transacted => quote!(Transacted),
            AckMode::Manual => quote!(Manual),
        };
        quote!(#private::AckMode::#variant)
    }));
    let concurrency = option(listener.concurrency.map(|concurrency| {
        let (lower, upper) = (concurrency.lower, concurrency.upper);
        quote!(#private::Concurrency::new(#lower, #upper))
    }));
    let text = |text: &Option<String>| option(text.as_ref().map(|text| quote!(#text)));
    let (send_to, container) = (text(&listener.send_to), text(&listener.container));
    let selector = text(&listener.selector);
    let (subscription, client_id) = (text(&listener.subscription), text(&listener.client_id));
    let ty = &returned.ty;
    let arguments = arguments.iter().map(metadata);
    quote! {
        #private::ListenerDef {
            id: #id,
            module: ::core::module_path!(),
            location: ::core::concat!(::core::file!(), ":", ::core::line!(), ":", ::core::column!()),
            destination: #destination,
            selector: #selector,
            subscription: #subscription,
            client_id: #client_id,
            acknowledge: #acknowledge,
            concurrency: #concurrency,
            send_to: #send_to,
            container: #container,
            beans: &[#(#arguments),*],
            replies: #private::Returns::<#ty>::REPLIES,
            blocking: #blocking,
            invoke: __corriere_invoke,
        }
    }
}

/// Generates the `BeanArgument` value that describes a handler argument.
fn metadata(argument: &Argument) -> TokenStream {
    let ty = &argument.ty;
    argument.emit(&quote!(::corriere::__private::Probe::<#ty>::BEANS))
}

/// Generates the function that extracts the arguments, calls the handler and converts its result. The
/// generated code reuses the spans of the handler's signature, so that compile errors point at the offending
/// argument or return type.
fn invoke(function: &Function) -> TokenStream {
    let private = quote!(::corriere::__private);
    let Function { name, arguments, returned, .. } = function;
    // Mixed-site hygiene avoids clashes with user identifiers.
    let local = |name: &str| Ident::new(name, Span::mixed_site());
    let (invocation, converter, extracted, error) =
        (local("invocation"), local("converter"), local("extracted"), local("error"));
    let values: Vec<Ident> = (0..arguments.len())
        .map(|index| format_ident!("argument_{index}", span = Span::mixed_site()))
        .collect();
    let arguments = arguments.iter().zip(&values).map(|(argument, value)| {
        let (ty, metadata) = (&argument.ty, metadata(argument));
        let span = ty.span();
        // Use the argument's span throughout, so that the compiler merges duplicate errors.
        let via = quote_spanned!(span=> <#private::ArgumentKind<{ #private::Probe::<#ty>::IS_CONTEXT }, { #private::Probe::<#ty>::IS_BODY }> as #private::SelectVia>::Via);
        quote_spanned! {span=>
            let #value = match <#ty as #private::FromDelivery<#via>>::from_delivery(#invocation.for_argument(&#metadata)).await {
                ::core::result::Result::Ok(#extracted) => #extracted,
                ::core::result::Result::Err(#error) => return #private::Outcome::Failed(#error),
            };
        }
    });
    let ty = &returned.ty;
    let into_outcome = |call: TokenStream, converter: TokenStream| {
        let kind = quote_spanned!(returned.span=> <#private::ReturnKind<{ #private::Returns::<#ty>::IS_RESULT }> as #private::SelectReturn>::Of<_>);
        quote_spanned!(returned.span=> <#ty as #private::IntoOutcome<#kind>>::into_outcome(#call, #converter))
    };
    let called = if function.blocking {
        let outcome = into_outcome(quote!(#name(#(#values),*)), quote!(#converter));
        quote!(#private::call_blocking(#invocation, move |#converter| #outcome).await)
    } else {
        into_outcome(quote!(#name(#(#values),*).await), quote!(&**#invocation.converter()))
    };
    quote! {
        fn __corriere_invoke(#invocation: &mut #private::Invocation) -> #private::BoxFuture<'_, #private::Outcome> {
            ::std::boxed::Box::pin(async move {
                #(#arguments)*
                #called
            })
        }
    }
}

/// Generates compile-time assertions that reject ambiguous argument types, multiple payload arguments and
/// misplaced `#[bean]` attributes.
fn check_arguments(function: &Function) -> TokenStream {
    let private = quote!(::corriere::__private);
    let probe = |ty: &Type| quote!(#private::Probe::<#ty>);
    let types = || function.arguments.iter().map(|argument| &argument.ty);
    let either = types().map(|ty| {
        let probe = probe(ty);
        let message = LitStr::new(
            "ambiguous argument: the type implements both `Deserialize` and `FromDelivery`; wrap it \
             in `Payload<T>`, or remove one implementation",
            ty.span(),
        );
        quote_spanned!(ty.span()=> const _: () = ::core::assert!(!(#probe::IS_BODY && #probe::IS_CONTEXT), #message);)
    });
    let is_payload = |ty: &Type| {
        let probe = probe(ty);
        quote!((#probe::IS_PAYLOAD || (#probe::IS_BODY && !#probe::IS_CONTEXT)))
    };
    let one_payload = types().enumerate().skip(1).map(|(index, ty)| {
        let this = is_payload(ty);
        let earlier = types().take(index).map(is_payload);
        let message = LitStr::new(
            "a listener can take only one payload argument; other valid arguments are `Header<K>`, \
             `Headers`, `Properties`, `Delivery`, `Session`, `Bean<T>`, `Message` and types that \
             implement `FromDelivery`",
            ty.span(),
        );
        quote_spanned!(ty.span()=> const _: () = ::core::assert!(!(#this && (#(#earlier)||*)), #message);)
    });
    let named = function.arguments.iter().filter_map(|argument| {
        let (bean, probe) = (argument.bean.as_ref()?, probe(&argument.ty));
        let message = LitStr::new(
            "`#[bean(\"…\")]` can only be applied to a bean argument; use `Bean<T>`",
            bean.span(),
        );
        Some(quote_spanned!(bean.span()=> const _: () = ::core::assert!(#probe::BEANS.len() == 1, #message);))
    });
    quote!(#(#either)* #(#one_payload)* #(#named)*)
}

/// Generates a compile-time assertion that the handler does not return `Option<Result<..>>`. With that type,
/// an `Err` would be serialised and sent as the reply.
fn check_return_type(function: &Function) -> TokenStream {
    let (ty, span) = (&function.returned.ty, function.returned.span);
    let message = LitStr::new(
        "an error inside this `Option` would be sent as a reply; return `Result<Option<T>, E>` instead",
        span,
    );
    quote_spanned!(span=> const _: () = ::core::assert!(!::corriere::__private::Returns::<#ty>::HIDES_AN_ERROR, #message);)
}

/// Returns the function name without the raw identifier prefix `r#`.
fn plain_name(name: &Ident) -> String {
    let name = name.to_string();
    name.strip_prefix("r#").unwrap_or(&name).to_owned()
}

fn option(value: Option<TokenStream>) -> TokenStream {
    value.map_or_else(
        || quote!(::core::option::Option::None),
        |value| quote!(::core::option::Option::Some(#value)),
    )
}
