//! Implements `#[jms_listener]` on an `impl` block: one listener that selects a `#[jms_handler]`
//! method by the type id of each message.

use darling::{Error, Result};
use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Ident, ImplItemFn, ItemImpl, LitStr, Meta, Type};

use super::arguments::Listener;
use super::emit::{self, Handler};
use super::function::Function;
use super::invoke::{self, extractor, is_payload};
use super::methods::{annotated, check_block};
use crate::argument::{both, has_name};

/// The rule that selects which messages are routed to a `#[jms_handler]` method.
#[derive(PartialEq)]
enum Route {
    /// Matches a message if the converter maps its type id to the method's payload type.
    PayloadType,
    TypeId(String),
    /// Matches any message that no other route matches.
    Default,
}

pub(super) fn expand(arguments: TokenStream, block: &mut ItemImpl) -> Result<TokenStream> {
    let methods = both(check_block(block), parse_methods(block));
    if methods
        .as_ref()
        .is_ok_and(|((), methods)| methods.is_empty())
    {
        // Remove the attributes of the methods and their arguments, which would cause further
        // errors.
        for method in annotated(&mut block.items, "jms_listener") {
            method
                .attrs
                .retain(|attribute| !has_name(attribute, "jms_listener"));
            _ = Function::parse(&mut method.sig, &mut method.block, None);
        }
        return Err(Error::custom(
            "this `impl` block has no `#[jms_handler]` methods; add them to dispatch by type id, or use \
             `#[jms_listeners]` if each method has its own `#[jms_listener]`",
        ));
    }

    let (listeners, ((), methods)) = both(
        Listener::take_all(Some(arguments), &mut block.attrs),
        methods,
    )?;
    let handler = Handler {
        default_id: default_id(&block.self_ty),
        functions: methods.iter().map(|(_, function)| function).collect(),
        invoke: dispatcher(&methods),
        routes: methods
            .iter()
            .filter(|(route, _)| *route == Route::PayloadType)
            .map(|(_, function)| payload_route(function))
            .collect(),
        saga: None,
    };
    Ok(emit::listeners(&block.self_ty, "DEF", &handler, &listeners))
}

fn parse_methods(block: &mut ItemImpl) -> Result<Vec<(Route, Function)>> {
    let mut errors = Error::accumulator();
    let mut methods: Vec<(Route, Function)> = Vec::new();
    for method in annotated(&mut block.items, "jms_handler") {
        let function = Function::parse(&mut method.sig, &mut method.block, Some(&block.self_ty));
        let Some((route, function)) = errors.handle(both(take_route(method), function)) else {
            continue;
        };
        if route != Route::PayloadType
            && let Some((_, earlier)) = methods.iter().find(|(other, _)| *other == route)
        {
            errors.push(Error::custom(duplicate_route(earlier)).with_span(&function.name));
        }
        methods.push((route, function));
    }
    errors.finish_with(methods)
}

fn duplicate_route(earlier: &Function) -> String {
    format!(
        "`{}` already handles these messages; give each method its own `type_id`",
        earlier.name
    )
}

fn take_route(method: &mut ImplItemFn) -> Result<Route> {
    const EXPECTED: &str = "expected exactly one of `#[jms_handler]`, `#[jms_handler(type_id = \"…\")]` and `#[jms_handler(default)]`";
    let attributes: Vec<_> = method
        .attrs
        .extract_if(.., |attribute| has_name(attribute, "jms_handler"))
        .collect();
    let [attribute] = attributes.as_slice() else {
        return Err(Error::custom(EXPECTED).with_span(&method.sig.ident));
    };

    let route = match (&attribute.meta, attribute.parse_args()) {
        (Meta::Path(_), _) => Some(Route::PayloadType),
        (_, Ok(Meta::Path(path))) if path.is_ident("default") => Some(Route::Default),
        (_, Ok(Meta::NameValue(pair))) if pair.path.is_ident("type_id") => {
            syn::parse2::<LitStr>(pair.value.to_token_stream())
                .ok()
                .map(|id| Route::TypeId(id.value()))
        }
        _ => None,
    };
    if matches!(&route, Some(Route::TypeId(id)) if id.contains("${")) {
        let text = "`type_id` cannot contain a placeholder; configure the converter's `type_id_mappings` instead";
        return Err(Error::custom(text).with_span(attribute));
    }
    route.ok_or_else(|| Error::custom(EXPECTED).with_span(attribute))
}

/// Generates a function that calls the first method whose route matches the message.
fn dispatcher(methods: &[(Route, Function)]) -> TokenStream {
    let invocation = Ident::new("invocation", Span::mixed_site());
    let mut default = quote!(::corriere::__private::reject_type_id);
    let mut branches = Vec::new();
    for (index, (route, function)) in methods.iter().enumerate() {
        let invoke = invoke::function(function);
        branches.extend(function.extractors().map(reject_batch));
        let condition = match route {
            Route::PayloadType => {
                branches.push(check_payload(function, &methods[..index]));
                let route = payload_route(function);
                quote!((#route).matches(#invocation))
            }
            Route::TypeId(id) => {
                quote!(#invocation.converter().message_type_id(#invocation.message()) == ::core::option::Option::Some(#id))
            }
            Route::Default => {
                default = invoke;
                continue;
            }
        };
        branches.push(quote!(if #condition { return (#invoke)(#invocation); }));
    }
    quote!(|#invocation| { #(#branches)* (#default)(#invocation) })
}

/// Generates the `PayloadRoute` of a method.
fn payload_route(function: &Function) -> TokenStream {
    let converter = Ident::new("converter", Span::mixed_site());
    let method = function.name.to_string();
    let extractors = function.extractors().map(extractor);
    quote!(::corriere::__private::PayloadRoute {
        method: #method,
        type_id: |#converter| ::core::option::Option::None #(.or_else(|| #extractors::payload_type_id(#converter)))*,
    })
}

/// Generates a compile-time assertion that an argument is not a `Batch`. A batch cannot be routed
/// by type id, because its messages could have different types.
fn reject_batch(ty: &Type) -> TokenStream {
    let message = "a `#[jms_handler]` method cannot take a `Batch`; use a separate listener with a `selector`";
    quote_spanned!(ty.span()=> const _: () = ::core::assert!(!::corriere::__private::Probe::<#ty>::IS_BATCH, #message);)
}

/// Generates two compile-time assertions: the method has a payload argument, and no method in
/// `earlier` already handles that payload type.
fn check_payload(function: &Function, earlier: &[(Route, Function)]) -> TokenStream {
    let text = |ty: &Type| ty.to_token_stream().to_string();
    let earlier = earlier
        .iter()
        .filter(|(route, _)| *route == Route::PayloadType);
    let duplicates = earlier.flat_map(|(_, other)| {
        let shared = function
            .extractors()
            .filter(move |ty| other.extractors().any(|other| text(other) == text(ty)));
        shared.map(move |ty| {
            let is_payload = is_payload(ty);
            let message = duplicate_route(other);
            quote_spanned!(ty.span()=> const _: () = ::core::assert!(!#is_payload, #message);)
        })
    });
    let payloads = function.extractors().map(is_payload);
    let has_payload = quote!(false #(|| #payloads)*);
    let message = "this handler has no payload type to dispatch on; add a payload argument, or use \
                   `#[jms_handler(type_id = \"…\")]` or `#[jms_handler(default)]`";
    quote_spanned!(function.name.span()=> #(#duplicates)* const _: () = ::core::assert!(#has_payload, #message);)
}

/// Returns the default listener id, which is the type name in snake case: `OrderEvents` becomes
/// `order_events`.
pub(super) fn default_id(owner: &Type) -> String {
    let segment = if let Type::Path(ty) = owner {
        ty.path.segments.last()
    } else {
        None
    };
    let name = segment.map_or_else(
        || owner.to_token_stream().to_string(),
        |segment| segment.ident.to_string(),
    );
    let mut id = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !id.is_empty() {
            id.push('_');
        }
        id.extend(letter.to_lowercase());
    }
    id
}
