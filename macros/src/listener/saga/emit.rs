//! Generates the listeners of a saga.

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{Ident, ImplItem, ItemImpl, Type};

use super::method::{Method, Role, Slot, is_timeout};
use super::options::{Correlation, Options};
use crate::listener::arguments::constant_name;
use crate::listener::emit::{self, Handler, SagaParts};
use crate::listener::invoke::{self, is_payload, local};

pub(super) fn saga(owner: &Type, options: &Options, methods: &[Method], sent: &[TokenStream]) -> TokenStream {
    let private = quote!(::corriere::__private);
    let data_source = match &options.data_source {
        Some(name) => quote!(::core::option::Option::Some(#name)),
        None => quote!(::core::option::Option::None),
    };
    let beans = quote! {
        #private::BeanArgument {
            name: ::core::option::Option::Some("data_source"),
            bean: #data_source,
            requests: #private::SagaMethod::BEANS,
        }
    };
    let (mut items, mut constants) = (vec![state_impl(owner, options)], Vec::new());
    for method in methods {
        let name = method.function.name.unraw().to_string();
        let (constant, own_queue) = (constant_name(&name), format!("saga.{}.{name}", options.name));
        let has_topic = method.listener.get("topic").is_some();
        let descriptor =
            descriptor(method, &name, (has_topic || method.role == Role::Timeout).then_some(&own_queue));
        // One listener carries the sends of the whole saga.
        let sent = if method.role == Role::Start { sent } else { &[] };
        let mut handler = Handler {
            default_id: format!("{}_{name}", options.name),
            functions: vec![&method.function],
            invoke: call(owner, options, method, &descriptor, &beans),
            saga: Some(SagaParts { name: &options.name, beans: &beans, sent }),
        };
        let mut define = |constant: &str, handler: &Handler<'_>, listener| {
            constants.push(Ident::new(constant, Span::call_site()));
            emit::listeners(owner, constant, handler, &[listener])
        };
        if method.role == Role::Timeout {
            items.push(timeout_constant(owner, &constant, &quote!(#private::SagaTimeout::new(#descriptor))));
            items.push(define(&format!("{constant}_DEF"), &handler, method.listener_on(&own_queue)));
            continue;
        }
        items.push(define(&constant, &handler, method.listener.clone()));
        if has_topic {
            let mut listener = method.listener_on(&own_queue);
            let (main, invocation) = (format_ident!("{constant}"), local("invocation"));
            handler.default_id =
                format!("{}_held", listener.id.take().as_deref().unwrap_or(&handler.default_id));
            handler.invoke = quote!(|#invocation| <#owner>::#main.invoke(#invocation));
            items.push(define(&format!("{constant}_HELD"), &handler, listener));
        }
    }
    quote! {
        #(#items)*

        impl #owner {
            /// All of the saga's listener definitions, for manual registration and tests.
            pub const DEFS: #private::ListenerDef = #private::ListenerDef::group(|| ::std::vec![#(Self::#constants),*]);
        }
    }
}

/// Generates the timeout constants of a saga that has errors.
pub(super) fn placeholder_timeouts(block: &ItemImpl) -> TokenStream {
    let mut constants = TokenStream::new();
    if !block.generics.params.is_empty() {
        return constants;
    }
    let private = quote!(::corriere::__private);
    let method = quote!(&#private::SagaMethod { name: "", role: #private::SagaRole::Timeout, own_queue: ::core::option::Option::None });
    for item in &block.items {
        if let ImplItem::Fn(item) = item
            && is_timeout(item)
        {
            let constant = constant_name(&item.sig.ident.unraw().to_string());
            constants.extend(timeout_constant(
                &block.self_ty,
                &constant,
                &quote!(#private::SagaTimeout::new(#method)),
            ));
        }
    }
    constants
}

fn timeout_constant(owner: &Type, name: &str, value: &TokenStream) -> TokenStream {
    let name = format_ident!("{name}");
    quote! {
        impl #owner {
            /// The timeout that calls the method of the same name.
            pub const #name: ::corriere::__private::SagaTimeout<Self> = #value;
        }
    }
}

fn state_impl(owner: &Type, options: &Options) -> TokenStream {
    let private = quote!(::corriere::__private);
    let (name, version, json) = (&options.name, local("version"), local("json"));
    let former = (1_u32..).zip(&options.upgrades_from).map(|(number, ty)| {
        quote_spanned!(ty.span()=> if #version == #number { return #private::upgrade_state::<#ty, Self>(#json); })
    });
    let current = options.upgrades_from.len() as u32 + 1;
    quote! {
        impl #private::SagaState for #owner {
            const NAME: &'static str = #name;
            const VERSION: u32 = #current;

            fn read(#version: u32, #json: &[u8]) -> ::core::result::Result<Self, #private::ListenerError> {
                #(#former)*
                #private::current_state::<Self>(#json)
            }
        }
    }
}

/// Generates a `&'static SagaMethod`.
fn descriptor(method: &Method, name: &str, own_queue: Option<&String>) -> TokenStream {
    let private = quote!(::corriere::__private);
    let role = match method.role {
        Role::Start => quote!(Start),
        Role::Event => quote!(Event),
        Role::EventOrLate => quote!(EventOrLate),
        Role::Timeout => quote!(Timeout),
    };
    let own_queue = match own_queue {
        Some(queue) => quote!(Some(#queue)),
        None => quote!(None),
    };
    quote!(&#private::SagaMethod { name: #name, role: #private::SagaRole::#role, own_queue: ::core::option::Option::#own_queue })
}

/// Generates the `HandlerFn` that finds the instance, calls the method and stores the result.
fn call(
    owner: &Type,
    options: &Options,
    method: &Method,
    descriptor: &TokenStream,
    beans: &TokenStream,
) -> TokenStream {
    let private = quote!(::corriere::__private);
    let function = &method.function;
    let [invocation, key, call, saga, state, outcome, error] =
        ["invocation", "key", "call", "saga", "state", "outcome", "error"].map(local);
    let values = invoke::argument_names(function);
    let mut arguments = invoke::extract_arguments(function, &invocation, &values);
    let fail = quote!(::core::result::Result::Err(#error) => return #private::Outcome::Failed(#error));

    let check = if method.role == Role::Timeout { check_not_payload } else { check_not_batch };
    let mut checks: Vec<_> = function.extractors().map(check).collect();

    // The other arguments are extracted once the instance is locked, because an `Inbox` shares that transaction.
    let find_key = match method.correlation(options) {
        Some(Correlation::Field(field)) if method.role != Role::Timeout => {
            let (ty, value, payload) = (&function.arguments[0].0.ty, &values[0], local("payload"));
            let (extract, first_check, payload_check) =
                (arguments.remove(0), checks.remove(0), check_payload(ty));
            // This type is `&#ty`, unless a check fails. The compiler then does not also report a missing field.
            let checked =
                quote!(<[&#ty; { #first_check; #payload_check; 1 }] as ::core::iter::IntoIterator>::Item);
            // An error about a missing field points at the payload that lacks it.
            let field = field.clone().into_iter().map(|token| at(token, ty.span()));
            let key_value =
                quote_spanned!(ty.span()=> ::std::string::ToString::to_string(&#payload.#(#field)*));
            quote! {
                #extract
                let #key = {
                    let #payload: #checked = &#value;
                    #key_value
                };
            }
        }
        Some(Correlation::Header(name)) if method.role != Role::Timeout => quote! {
            let #key = match #private::FromHeader::from_header(#invocation.message(), #name) {
                ::core::result::Result::Ok(#key) => #key,
                #fail,
            };
        },
        _ => quote!(let #key = #private::SagaCall::timeout_key(#invocation);),
    };

    let mut extracted = values.iter();
    let passed = method.slots.iter().map(|slot| match slot {
        Slot::State => quote!(&mut #state),
        Slot::Saga => quote!(&mut #saga),
        Slot::Extracted => extracted.next().to_token_stream(),
    });
    let path = &function.path;
    let result = quote!(#call.run(#path(#(#passed),*)).await);
    let run = match &method.first_state {
        Some(returned) => {
            let ty = &returned.ty;
            let first = quote_spanned!(returned.span=> <#ty as #private::StartOutput<#owner, _>>::into_state(#result));
            quote! {
                let (#state, #outcome) = match #first {
                    ::core::result::Result::Ok(#state) => (#state, #private::Outcome::DONE),
                    #fail,
                };
            }
        }
        None => {
            let converted = invoke::into_outcome(function, &result, &quote!(&**#invocation.converter()));
            quote! {
                let mut #state = #state.expect("only the start method has no state");
                let #outcome = #converted;
            }
        }
    };
    let body = quote! {
        #(const _: () = #checks;)*
        #find_key
        let (#call, mut #saga, #state) =
            match #private::SagaCall::begin::<#owner>(#invocation.for_argument(&#beans), #descriptor, #key).await {
                ::core::ops::ControlFlow::Continue(#call) => #call,
                ::core::ops::ControlFlow::Break(#outcome) => return #outcome,
            };
        #(#arguments)*
        #run
        #call.finish(#invocation, #saga, #state, #outcome).await
    };
    invoke::handler_fn(function, &invocation, &body)
}

fn at(mut token: TokenTree, span: Span) -> TokenTree {
    token.set_span(token.span().located_at(span));
    token
}

fn check_payload(ty: &Type) -> TokenStream {
    let message = "the key is a field of the payload; make the payload the first argument after `self`";
    // A type that cannot be an argument at all has its own error.
    let probe = quote!(::corriere::__private::Probe::<#ty>);
    quote_spanned!(ty.span()=> ::core::assert!(#probe::IS_PAYLOAD || #probe::IS_BODY || !#probe::IS_CONTEXT, #message))
}

fn check_not_payload(ty: &Type) -> TokenStream {
    let message = "a timeout has no payload; remove this argument, and keep the data in the state";
    let is_payload = is_payload(ty);
    quote_spanned!(ty.span()=> ::core::assert!(!#is_payload, #message))
}

fn check_not_batch(ty: &Type) -> TokenStream {
    let message =
        "a saga's method cannot take a `Batch`, whose messages belong to several instances; take one payload";
    quote_spanned!(ty.span()=> ::core::assert!(!::corriere::__private::Probe::<#ty>::IS_BATCH, #message))
}
