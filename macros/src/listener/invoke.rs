//! Generates the code that checks a handler's signature and calls the handler.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Ident, LitStr, Type};

use super::function::{Function, Source};
use crate::argument::Argument;

/// Generates the `BeanArgument` value that describes a handler argument.
pub(super) fn metadata(argument: &Argument) -> TokenStream {
    let ty = &argument.ty;
    argument.emit(&quote!(::corriere::__private::Probe::<#ty>::BEANS))
}

/// Generates a function value that extracts the arguments, calls the handler and converts its
/// result. The generated code reuses the spans of the handler's signature, so that compile errors
/// point at the offending argument or return type.
pub(super) fn function(function: &Function) -> TokenStream {
    let private = quote!(::corriere::__private);
    let Function {
        path, arguments, ..
    } = function;
    let invocation = local("invocation");
    let converter = local("converter");
    let values = argument_names(function);
    let passed = arguments
        .iter()
        .zip(&values)
        .map(|((_, source), value)| match source {
            Source::Receiver => quote!(&*#value),
            Source::Extractor | Source::Header(_) => quote!(#value),
        });
    let call = quote!(#path(#(#passed),*));
    let arguments = extract_arguments(function, &invocation, &values);
    let called = if function.blocking {
        let outcome = into_outcome(function, &call, &quote!(#converter));
        quote!(#private::call_blocking(#invocation, move |#converter| #outcome).await)
    } else {
        into_outcome(
            function,
            &quote!(#call.await),
            &quote!(&**#invocation.converter()),
        )
    };
    handler_fn(&[function], &invocation, &quote!(#(#arguments)* #called))
}

/// Returns the name of a local variable. Mixed-site hygiene avoids clashes with user identifiers.
pub(super) fn local(name: &str) -> Ident {
    Ident::new(name, Span::mixed_site())
}

pub(super) fn argument_names(function: &Function) -> Vec<Ident> {
    (0..function.arguments.len())
        .map(|index| local(&format!("argument_{index}")))
        .collect()
}

/// Generates one statement per argument, which extracts it into the corresponding variable of
/// `values`.
pub(super) fn extract_arguments(
    function: &Function,
    invocation: &Ident,
    values: &[Ident],
) -> Vec<TokenStream> {
    let private = quote!(::corriere::__private);
    let extracted = local("extracted");
    let error = local("error");
    let statements = function.arguments.iter().zip(values).map(|((argument, source), value)| {
        let ty = &argument.ty;
        let span = argument.ty.span();
        let result = if let Source::Header(name) = source {
            quote_spanned!(span=> <#ty as #private::FromHeader>::from_header(#invocation.message(), #name))
        } else {
            let extractor = extractor(ty);
            let metadata = metadata(argument);
            quote_spanned!(span=> #extractor::from_delivery(#invocation.for_argument(&#metadata)).await)
        };
        quote_spanned! {span=>
            let #value = match #result {
                ::core::result::Result::Ok(#extracted) => #extracted,
                ::core::result::Result::Err(#error) => return #private::Outcome::Failed(#error),
            };
        }
    });
    statements.collect()
}

/// Generates the expression that converts `call`, the handler's result, to an `Outcome`.
pub(super) fn into_outcome(
    function: &Function,
    call: &TokenStream,
    converter: &TokenStream,
) -> TokenStream {
    let private = quote!(::corriere::__private);
    let ty = &function.returned.ty;
    let span = function.returned.span;
    let kind = quote_spanned!(span=> <#private::ReturnKind<{ #private::Returns::<#ty>::IS_RESULT }> as #private::SelectReturn>::Of<_>);
    quote_spanned!(span=> <#ty as #private::IntoOutcome<#kind>>::into_outcome(#call, #converter))
}

/// Generates the checks of the handlers' signatures, and a `HandlerFn` whose async body is `body`.
pub(super) fn handler_fn(
    functions: &[&Function],
    invocation: &Ident,
    body: &TokenStream,
) -> TokenStream {
    let private = quote!(::corriere::__private);
    let paths = functions.iter().map(|function| &function.path);
    let checks = functions.iter().flat_map(|function| {
        [
            check_arguments(function),
            check_batch(function),
            check_return_type(function),
        ]
    });
    quote! {{
        #(#checks)*

        fn __corriere_invoke(#invocation: &mut #private::Invocation) -> #private::BoxFuture<'_, #private::Outcome> {
            ::std::boxed::Box::pin(async move { #body })
        }

        // Using the handler as a value stops clippy from suggesting changes to its signature.
        #(let _ = #paths;)*
        __corriere_invoke
    }}
}

/// Generates compile-time assertions that reject ambiguous argument types, multiple payload
/// arguments and misplaced `#[bean]` attributes.
fn check_arguments(function: &Function) -> TokenStream {
    let private = quote!(::corriere::__private);
    let probe = |ty: &Type| quote!(#private::Probe::<#ty>);
    let types = || function.extractors();
    let either = types().map(|ty| {
        let probe = probe(ty);
        let message = LitStr::new(
            "ambiguous argument: the type implements both `Deserialize` and `FromDelivery`; wrap it \
             in `Payload<T>`, or remove one implementation",
            ty.span(),
        );
        quote_spanned!(ty.span()=> const _: () = ::core::assert!(!(#probe::IS_BODY && #probe::IS_CONTEXT), #message);)
    });
    let one_payload = types().enumerate().skip(1).map(|(index, ty)| {
        let this = is_payload(ty);
        let earlier = types().take(index).map(is_payload);
        let message = LitStr::new(
            "a listener can take only one payload argument; mark a header with `#[header(\"name\")]`; other valid \
             arguments are `Headers`, `Properties`, `Delivery`, `Session`, `Bean<T>`, `Message` and types that \
             implement `FromDelivery`",
            ty.span(),
        );
        quote_spanned!(ty.span()=> const _: () = ::core::assert!(!(#this && (#(#earlier)||*)), #message);)
    });
    let named = function.arguments.iter().filter_map(|(argument, _)| {
        let bean = argument.bean.as_ref()?;
        let probe = probe(&argument.ty);
        let message = LitStr::new(
            "`#[bean(\"…\")]` can only be applied to a bean argument; use `Bean<T>`",
            bean.span(),
        );
        Some(
            quote_spanned!(bean.span()=> const _: () = ::core::assert!(!#probe::BEANS.is_empty(), #message);),
        )
    });
    quote!(#(#either)* #(#one_payload)* #(#named)*)
}

/// Generates compile-time assertions that no argument beside a `Batch` describes one message. Such
/// an argument would give every message the values of the first.
fn check_batch(function: &Function) -> TokenStream {
    if function.arguments.len() < 2 {
        return TokenStream::new();
    }

    let private = quote!(::corriere::__private);
    let types = function.extractors();
    let is_batch = quote!((false #(|| #private::Probe::<#types>::IS_BATCH)*));
    let checks = function.arguments.iter().filter_map(|(argument, source)| {
        let ty = &argument.ty;
        let (describes_one, advice) = match source {
            Source::Receiver => return None,
            Source::Header(_) => (quote!(true), ""),
            Source::Extractor => (
                quote!(#private::Probe::<#ty>::DESCRIBES_ONE_MESSAGE),
                "; an extractor that reads no message can set `DESCRIBES_ONE_MESSAGE` to `false`",
            ),
        };
        let message = format!(
            "this argument describes only one message of the `Batch`; read each message from \
             `Batch::deliveries()`{advice}"
        );
        let message = LitStr::new(&message, ty.span());
        Some(quote_spanned!(ty.span()=> const _: () = ::core::assert!(!(#is_batch && #describes_one), #message);))
    });
    quote!(#(#checks)*)
}

/// Generates a compile-time assertion that the handler does not return `Option<Result<..>>`. With
/// that type, an `Err` would be serialised and sent as the reply.
fn check_return_type(function: &Function) -> TokenStream {
    let ty = &function.returned.ty;
    let span = function.returned.span;
    let message = LitStr::new(
        "an error inside this `Option` would be sent as a reply; return `Result<Option<T>, E>` instead",
        span,
    );
    quote_spanned!(span=> const _: () = ::core::assert!(!::corriere::__private::Returns::<#ty>::HIDES_AN_ERROR, #message);)
}

/// Generates a constant expression that is true if an argument of type `ty` is the payload.
pub(super) fn is_payload(ty: &Type) -> TokenStream {
    let probe = quote!(::corriere::__private::Probe::<#ty>);
    quote!((#probe::IS_PAYLOAD || (#probe::IS_BODY && !#probe::IS_CONTEXT)))
}

/// Generates the qualified path `<T as FromDelivery<Via>>` for an argument of type `ty`. `Via` is a
/// marker type that selects the appropriate `FromDelivery` implementation.
pub(super) fn extractor(ty: &Type) -> TokenStream {
    let private = quote!(::corriere::__private);
    let span = ty.span();
    // Use the argument's span throughout, so that the compiler merges duplicate errors.
    let via = quote_spanned!(span=> <#private::ArgumentKind<{ #private::Probe::<#ty>::IS_CONTEXT }, { #private::Probe::<#ty>::IS_BODY }> as #private::SelectVia>::Via);
    // On stable Rust, `span` covers only the first token of a type such as `Valid<Order>`.
    let tokens = quote!(#ty).into_iter().map(|mut token| {
        token.set_span(token.span().located_at(span));
        token
    });
    quote_spanned!(span=> <#(#tokens)* as #private::FromDelivery<#via>>)
}
