//! Generates the handlers of a saga's listeners, which find the instance, call a method and store
//! the result.
//!
//! # Invariants
//!
//! The generated fragments share variables. [`local`] returns the same hygienic identifier for the
//! same name, so a fragment can use what an enclosing or earlier fragment has bound:
//!
//! | Variable | Bound by | Contents |
//! | --- | --- | --- |
//! | `invocation` | `handler` | The delivery and its context |
//! | `payload` | `dispatch`, if the route needs it | The payload, or the content of its variant |
//! | `key` | `key`, or `handler` for a timeout | The key of the saga instance |
//! | `call`, `saga`, `state` | `step` | The locked instance, its `Saga`, and its optional state |
//!
//! - Only what selects the route or the key is extracted before the instance is locked.
//! - The payload is decoded once. `has_payload` says that `dispatch` has done so. The payload is
//!   then the method's first extracted argument.
//! - `descriptor` and the `match` in `step` list the same methods.
//! - The code for a method evaluates to `(Option<state>, Outcome)`. Only `SagaCall::finish` stores
//!   that state, so the early return of `or_fail` stores none.

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::Type;
use syn::spanned::Spanned;

use super::inputs::Route;
use super::method::{Constructor, Late, Method, Role, Slot};
use super::options::{Correlation, Options};
use crate::listener::invoke::{self, is_payload, local};

#[derive(Clone, Copy)]
pub(super) struct Calls<'a> {
    pub(super) owner: &'a Type,
    pub(super) options: &'a Options,
    /// The `BeanArgument` that selects the saga's data source.
    pub(super) beans: &'a TokenStream,
}

impl Calls<'_> {
    /// Generates the `HandlerFn` of the listener that receives the messages of `routes` and
    /// `timeouts`.
    pub(super) fn handler(&self, routes: &[Route<'_>], timeouts: &[&Method]) -> TokenStream {
        let private = quote!(::corriere::__private);
        let [invocation, timeout, key] = ["invocation", "timeout", "key"].map(local);
        let names = timeouts.iter().map(|method| method.name());
        let steps = timeouts.iter().map(|method| self.step(&[method], false));
        let unknown = quote!(#private::SagaCall::unknown_timeout(#invocation));
        let otherwise = if routes.is_empty() {
            unknown.clone()
        } else {
            self.dispatch(routes)
        };

        // A timeout names its method and its key, so it needs no route.
        let body = quote! {
            if let ::core::option::Option::Some((#timeout, #key)) = #private::SagaCall::timeout(#invocation) {
                #(if #timeout == #names { return { #steps }; })*
                return #unknown;
            }
            #otherwise
        };

        let methods = routes
            .iter()
            .flat_map(|route| &route.methods)
            .chain(timeouts);
        let functions: Vec<_> = methods.map(|method| &method.function).collect();
        invoke::handler_fn(&functions, &invocation, &body)
    }

    /// Generates the code that decodes the payload if it selects the route or has the key, and
    /// follows the route.
    fn dispatch(&self, routes: &[Route<'_>]) -> TokenStream {
        // Several routes are the variants of one payload type, so the first can decode for all.
        let ([invocation, payload], first) = (["invocation", "payload"].map(local), &routes[0]);
        let mut decode = Vec::new();
        if first.needs_payload() {
            decode = invoke::extract_arguments(
                &first.methods[0].function,
                &invocation,
                std::slice::from_ref(&payload),
            );
        }

        let bodies = routes.iter().map(|route| {
            let key = self.key(route);
            let step = self.step(&route.methods, route.needs_payload());
            quote!(#key #step)
        });
        if first.variant.is_none() {
            return quote!(#(#decode)* #(#bodies)*);
        }
        // Without a wildcard arm, the compiler names each variant that has no method.
        let variants = routes.iter().map(|route| route.variant);
        quote!(#(#decode)* match #payload { #(#variants(#payload) => { #bodies })* })
    }

    /// Generates the statement that finds the key of the instance.
    fn key(&self, route: &Route<'_>) -> TokenStream {
        let private = quote!(::corriere::__private);
        let [invocation, payload, key] = ["invocation", "payload", "key"].map(local);
        let (field, ty) = match (route.correlation, &route.methods[0].payload) {
            (Correlation::Header(name), _) => {
                let value = or_fail(
                    &quote!(#private::FromHeader::from_header(#invocation.message(), #name)),
                );
                return quote!(let #key = #value;);
            }
            (Correlation::Field(field), Some(ty)) => (field, ty),
            (Correlation::Field(_), None) => {
                unreachable!("a method without a payload has been rejected")
            }
        };

        // This type is `&#ty`, unless a check fails. The compiler then does not also report a
        // missing field.
        let checks = [check_not_batch(ty), check_payload(ty)];
        let checked = quote!(<[&#ty; { #(#checks;)* 1 }] as ::core::iter::IntoIterator>::Item);
        // An error about a missing field points at the payload that lacks it.
        let field = field.clone().into_iter().map(|token| at(token, ty.span()));
        let key_type = self
            .options
            .key_type
            .as_ref()
            .map_or_else(|| quote!(_), ToTokens::to_token_stream);
        let value = quote_spanned!(Span::call_site().located_at(ty.span())=> &#payload #(#field)*);
        quote! {
            let #key = {
                let #payload: #checked = &#payload;
                let #key: &#key_type = #value;
                ::std::string::ToString::to_string(#key)
            };
        }
    }

    /// Generates the code that locks the instance, and calls the one of `methods` that suits its
    /// state.
    fn step(&self, methods: &[&Method], has_payload: bool) -> TokenStream {
        let (private, Self { owner, beans, .. }) = (quote!(::corriere::__private), self);
        let [invocation, key, call, saga, state, outcome] =
            ["invocation", "key", "call", "saga", "state", "outcome"].map(local);
        let route = descriptor(methods);
        let names = methods.iter().map(|method| method.name());
        let calls = methods.iter().map(|method| self.call(method, has_payload));
        quote! {
            let (#call, mut #saga, #state) =
                match #private::SagaCall::begin::<#owner>(#invocation.for_argument(&#beans), #route, #key).await {
                    ::core::ops::ControlFlow::Continue(#call) => #call,
                    ::core::ops::ControlFlow::Break(#outcome) => return #outcome,
                };
            let (#state, #outcome) = match #call.method() {
                #(#names => { #calls })*
                _ => ::core::unreachable!("the route has no other method"),
            };
            #call.finish(#invocation, #saga, #state, #outcome).await
        }
    }

    /// Generates the code that calls a method, and evaluates to the new state and the outcome. The
    /// arguments are extracted once the instance is locked, because an `Inbox` shares that
    /// transaction.
    fn call(&self, method: &Method, has_payload: bool) -> TokenStream {
        let private = quote!(::corriere::__private);
        let function = &method.function;
        let [invocation, call, saga, state] = ["invocation", "call", "saga", "state"].map(local);

        // The statement `arguments[i]` binds the variable `values[i]`.
        let mut values = invoke::argument_names(function);
        let mut arguments = invoke::extract_arguments(function, &invocation, &values);
        let mut checks: Vec<_> = function
            .extractors()
            .skip(has_payload.into())
            .map(check_not_batch)
            .collect();
        if has_payload {
            (values[0], arguments[0]) = (local("payload"), TokenStream::new());
        }

        if method.role == Role::Timeout {
            checks.extend(
                function
                    .extractors()
                    .skip(method.payload.is_some().into())
                    .map(check_not_payload),
            );
            if let Some(ty) = &method.payload {
                let value = &values[0];
                let metadata = invoke::metadata(&function.arguments[0].0);
                let extracted = or_fail(&quote_spanned! {ty.span()=>
                    #private::SagaCall::timeout_argument::<#ty, _>(#invocation.for_argument(&#metadata)).await
                });
                arguments[0] = quote!(let #value = #extracted;);
            }
        }

        // The slots have the order of the signature. Each `Extracted` slot takes the next value.
        let mut extracted = values.iter();
        let passed = method.slots.iter().map(|slot| match slot {
            Slot::State => quote!(&mut #state),
            Slot::Saga => quote!(&mut #saga),
            Slot::Extracted => extracted.next().to_token_stream(),
        });
        let path = &function.path;
        let result = self.state_and_outcome(method, &quote!(#call.run(#path(#(#passed),*)).await));
        quote!(#(const _: () = #checks;)* #(#arguments)* #result)
    }

    /// Generates the code around `result`, the call of a method.
    fn state_and_outcome(&self, method: &Method, result: &TokenStream) -> TokenStream {
        let private = quote!(::corriere::__private);
        let owner = self.owner;
        let function = &method.function;
        let [invocation, state, reply, outcome] =
            ["invocation", "state", "reply", "outcome"].map(local);
        let convert =
            |value| invoke::into_outcome(function, value, &quote!(&**#invocation.converter()));

        // A constructor returns the first state. Other methods change the state in place.
        if let Some(Constructor {
            returned,
            has_reply,
        }) = &method.constructor
        {
            let ty = &returned.ty;
            let reply_type = &function.returned.ty;
            let reply = quote!(#reply);
            let (pattern, expected, converted) = if *has_reply {
                (
                    quote!((#state, #reply)),
                    quote!((#owner, #reply_type)),
                    convert(&reply),
                )
            } else {
                (
                    quote!(#state),
                    quote!(#owner),
                    quote!(#private::Outcome::DONE),
                )
            };
            let first = or_fail(
                &quote_spanned!(returned.span=> <#ty as #private::StartOutput<#expected, _>>::into_state(#result)),
            );
            return quote!(let #pattern = #first; (::core::option::Option::Some(#state), #converted));
        }

        let converted = convert(result);
        let current = match method.role {
            Role::Missing => return quote!((#state, #converted)),
            Role::Start => quote_spanned!(function.name.span()=> #state.unwrap_or_default()),
            Role::On | Role::Timeout => {
                quote!(#state.expect("an instance that has started has a state"))
            }
        };
        quote! {
            let mut #state = #current;
            let #outcome = #converted;
            (::core::option::Option::Some(#state), #outcome)
        }
    }
}

/// Generates a `&'static SagaRoute`.
fn descriptor(methods: &[&Method]) -> TokenStream {
    let private = quote!(::corriere::__private);
    let mut entries = Vec::new();
    for method in methods {
        for situation in method.situations() {
            let role = format_ident!("{situation}");
            let name = method.name();
            entries.push(quote!((#private::SagaRole::#role, #name)));
        }
    }
    // The name is stored, so it must not depend on the order of the methods.
    let name = methods
        .iter()
        .min_by_key(|method| method.role as u8)
        .map(|method| method.name());
    let ignores_late = methods
        .iter()
        .any(|method| method.attribute.flags.contains(&Late::Ignore));
    quote!(&#private::SagaRoute { name: #name, methods: &[#(#entries),*], ignores_late: #ignores_late })
}

/// Generates the expression that unwraps `result`, or fails the message.
fn or_fail(result: &TokenStream) -> TokenStream {
    let [value, error] = ["value", "error"].map(local);
    quote! {
        match #result {
            ::core::result::Result::Ok(#value) => #value,
            ::core::result::Result::Err(#error) => return ::corriere::__private::Outcome::Failed(#error),
        }
    }
}

fn at(mut token: TokenTree, span: Span) -> TokenTree {
    token.set_span(token.span().located_at(span));
    token
}

fn check_payload(ty: &Type) -> TokenStream {
    let message =
        "the key is a field of the payload; make the payload the first argument after `self`";
    // A type that cannot be an argument at all has its own error.
    let probe = quote!(::corriere::__private::Probe::<#ty>);
    quote_spanned!(ty.span()=> ::core::assert!(#probe::IS_PAYLOAD || #probe::IS_BODY || !#probe::IS_CONTEXT, #message))
}

fn check_not_payload(ty: &Type) -> TokenStream {
    let message = "make the payload of a timeout its first argument after `self`";
    let is_payload = is_payload(ty);
    quote_spanned!(ty.span()=> ::core::assert!(!#is_payload, #message))
}

fn check_not_batch(ty: &Type) -> TokenStream {
    let message = "a saga's method cannot take a `Batch`, whose messages belong to several instances; take one payload";
    quote_spanned!(ty.span()=> ::core::assert!(!::corriere::__private::Probe::<#ty>::IS_BATCH, #message))
}
