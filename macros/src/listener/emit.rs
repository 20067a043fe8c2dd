//! Generates and registers `ListenerDef` constants.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote};
use syn::ext::IdentExt;
use syn::{ExprPath, Ident};

use super::arguments::{Listener, Setting, Value, constant_name};
use super::function::Function;
use super::invoke::{self, is_payload, metadata};

/// The code that a listener runs for each message.
pub(super) struct Handler<'a> {
    /// The listener id to use if the attribute has no `id`.
    pub(super) default_id: String,
    /// The listener's handler functions. There is more than one if the listener selects a function
    /// by each message's type id.
    pub(super) functions: Vec<&'a Function>,
    /// The generated `HandlerFn` expression that calls the handler.
    pub(super) invoke: TokenStream,
    /// The generated `PayloadRoute` of each `#[jms_handler]` method that is selected by its payload
    /// type.
    pub(super) routes: Vec<TokenStream>,
    pub(super) saga: Option<SagaParts<'a>>,
}

/// What the definition of a saga's listener has in addition.
#[derive(Clone, Copy)]
pub(super) struct SagaParts<'a> {
    pub(super) name: &'a str,
    /// The `BeanArgument` that selects the saga's data source.
    pub(super) beans: &'a TokenStream,
    /// The destination constants that the saga sends to.
    pub(super) sent: &'a [TokenStream],
    /// The variant of `SagaInput`.
    pub(super) input: &'a TokenStream,
    /// The timeout methods that share the listener, but not the types of its destination.
    pub(super) timeouts: &'a [&'a Function],
}

impl<'a> Handler<'a> {
    pub(super) fn from_function(function: &'a Function) -> Self {
        Self {
            default_id: function.name.unraw().to_string(),
            functions: vec![function],
            invoke: invoke::function(function),
            routes: Vec::new(),
            saga: None,
        }
    }
}

/// Generates an associated `ListenerDef` constant on `owner` for each listener, and the code that
/// registers the listeners.
///
/// The output avoids `#[allow]` attributes, because they would conflict with a `#![forbid]` in the
/// user's crate. Macro hygiene does not apply to item names, so helper items have a `__corriere`
/// prefix to prevent name clashes.
pub(super) fn listeners(
    owner: &impl ToTokens,
    name: &str,
    handler: &Handler<'_>,
    listeners: &[Listener],
) -> TokenStream {
    let private = quote!(::corriere::__private);
    let names = constant_names(name, listeners);
    let invoke = &handler.invoke;
    let definitions = listeners
        .iter()
        .map(|listener| definition(handler, listener));
    quote! {
        const _: () = {
            use #private::{NoBody as _, NoContext as _, PlainPayload as _, PlainReturn as _};

            const __CORRIERE_HANDLER: #private::HandlerFn = #invoke;

            impl #owner {#(
                /// The listener definition, for manual registration and tests.
                pub const #names: #private::ListenerDef = #definitions;
            )*}

            #(#private::inventory::submit! { #private::ListenerRegistration(|| <#owner>::#names) })*
        };
    }
}

/// Returns the name of each listener's `ListenerDef` constant. A single listener uses `name`. If
/// there are several listeners, each constant is named after the listener's id.
pub(super) fn constant_names(name: &str, listeners: &[Listener]) -> Vec<Ident> {
    let names = listeners.iter().map(|listener| match &listener.id {
        Some(id) if listeners.len() > 1 => constant_name(id),
        _ => name.to_owned(),
    });
    names
        .map(|name| Ident::new(&name, Span::call_site()))
        .collect()
}

fn definition(handler: &Handler<'_>, listener: &Listener) -> TokenStream {
    let private = quote!(::corriere::__private);
    let functions = &handler.functions;
    let id = listener.id.as_deref().unwrap_or(&handler.default_id);
    let settings = listener
        .settings
        .iter()
        .map(|Setting { key, value, .. }| match value {
            Value::Text(text) => setting(key, text),
            Value::Constant(path) => destination_constant(key, path, functions, listener),
        });
    let all = || {
        functions
            .iter()
            .chain(handler.saga.map_or(&[][..], |saga| saga.timeouts))
    };
    let arguments = all()
        .flat_map(|function| &function.arguments)
        .map(|(argument, _)| metadata(argument));
    let returned = all().map(|function| &function.returned.ty);
    let extractors: Vec<_> = functions
        .iter()
        .flat_map(|function| function.extractors())
        .collect();
    let routes = &handler.routes;
    let payload_types = payload_types(functions);
    let (saga, input, step, sent) = match handler.saga {
        Some(SagaParts {
            name,
            beans,
            sent,
            input,
            ..
        }) => (
            quote!(Some(#name)),
            quote!(Some(&#private::SagaInput::#input)),
            quote!(#beans,),
            sent,
        ),
        None => (quote!(None), quote!(None), TokenStream::new(), &[][..]),
    };
    let blocking = functions.iter().any(|function| function.blocking);
    let can_acknowledge = functions.iter().map(|function| {
        let extractors = function.extractors();
        quote!((false #(|| #private::Probe::<#extractors>::CAN_ACKNOWLEDGE)*))
    });
    quote! {
        #private::ListenerDef {
            id: #id,
            module: ::core::module_path!(),
            closure_type: "",
            location: ::core::concat!(::core::file!(), ":", ::core::line!(), ":", ::core::column!()),
            settings: ::std::borrow::Cow::Borrowed(&[#(#settings),*]),
            beans: &[#step #(#arguments),*],
            replies: #(#private::Returns::<#returned>::REPLIES)||*,
            blocking: #blocking,
            batch: false #(|| #private::Probe::<#extractors>::IS_BATCH)*,
            can_acknowledge: true #(&& #can_acknowledge)*,
            routes: &[#(#routes),*],
            saga: ::core::option::Option::#saga,
            details: ::core::option::Option::#input,
            payload_types: #payload_types
                #(.sending(#sent, #private::PayloadProbe::of(&#sent).strip_wrapper().payload_type()))*,
            handler: #private::Handler::Function(__CORRIERE_HANDLER),
            members: ::core::option::Option::None,
        }
    }
}

/// Generates the closure that describes the payload and reply types of `functions`.
fn payload_types(functions: &[&Function]) -> TokenStream {
    let private = quote!(::corriere::__private);
    let describe = |applies: TokenStream, ty: &dyn ToTokens| {
        let probe = quote!(#private::PayloadProbe::<#ty>(::core::marker::PhantomData));
        // The deepest nesting is `Result<Option<Reply<T>>, E>`.
        quote!((#applies, #probe.strip_wrapper().strip_wrapper().strip_wrapper().payload_type()))
    };
    let arguments = functions
        .iter()
        .flat_map(|function| function.extractors())
        .map(|ty| describe(is_payload(ty), ty));
    let returned = functions
        .iter()
        .map(|function| &function.returned.ty)
        .map(|ty| describe(quote!(#private::Returns::<#ty>::REPLIES), ty));
    quote!(|| #private::PayloadTypes::select(&[#(#arguments),*], &[#(#returned),*]))
}

fn setting(key: &str, value: &impl ToTokens) -> TokenStream {
    quote!((#key, ::std::borrow::Cow::Borrowed(#value)))
}

/// Generates the settings for a destination that is given as a constant, such as `queue = ORDERS`
/// or `send_to = EMAILS`. The generated code compiles only if the handler's payload or reply type
/// matches the constant's message type.
fn destination_constant(
    key: &str,
    path: &ExprPath,
    functions: &[&Function],
    listener: &Listener,
) -> TokenStream {
    let private = quote!(::corriere::__private);
    let constant = quote!(#private::DestinationConstant(#path));
    let replies = functions.iter().map(|function| {
        let ty = &function.returned.ty;
        quote!(#ty, { #private::Returns::<#ty>::REPLIES })
    });
    if key == "send_to" {
        let name = setting(key, &quote!(#constant #(.check_sent::<#replies>())*.name()));
        let is_topic = setting(
            "reply.topic",
            &quote!(if #constant.is_topic() { "true" } else { "false" }),
        );
        return quote!(#name, #is_topic);
    }

    let arguments = functions
        .iter()
        .flat_map(|function| function.extractors())
        .map(|ty| {
            let is_payload = is_payload(ty);
            quote!(#ty, { #is_payload })
        });

    // With `send_to`, the return value is the input of the next stage rather than a reply to the
    // sender.
    let replies = replies.filter(|_| listener.get("send_to").is_none());
    let is_topic = key == "topic";
    setting(
        key,
        &quote!(#constant.check_kind(#is_topic) #(.check_received::<#arguments>())* #(.check_reply::<#replies>())*.name()),
    )
}
