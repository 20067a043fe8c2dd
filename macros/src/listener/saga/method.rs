//! Parses the `#[start]`, `#[on]` and `#[timeout]` methods of a saga.

use darling::ast::NestedMeta;
use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::quote;
use syn::{Attribute, FnArg, ImplItemFn, Meta, ReceiverKind, Type};

use super::options::{Correlation, Options};
use crate::argument::{both, has_name};
use crate::listener::arguments::Listener;
use crate::listener::function::{Function, Output, Source};

/// The keys that apply only to the topic of a listener, and not to its own queue.
const SOURCE_KEYS: &[&str] =
    &["queue", "topic", "selector", "durable", "shared", "subscription", "client_id", "no_local"];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Start,
    Event,
    EventOrLate,
    Timeout,
}

/// An argument of a method.
pub(super) enum Slot {
    State,
    Saga,
    /// The next argument of [`Method::function`].
    Extracted,
}

pub(super) struct Method {
    pub(super) role: Role,
    /// The method as a listener: without `self` and the `Saga`, and without the return type of a start.
    pub(super) function: Function,
    pub(super) slots: Vec<Slot>,
    /// The return type of a start.
    pub(super) first_state: Option<Output>,
    /// The attribute's settings. For a timeout, the queue is a placeholder.
    pub(super) listener: Listener,
    correlation: Option<Correlation>,
}

fn role(attribute: &Attribute) -> Option<Role> {
    let roles = [("start", Role::Start), ("on", Role::Event), ("timeout", Role::Timeout)];
    roles.into_iter().find(|(name, _)| attribute.path().is_ident(name)).map(|(_, role)| role)
}

pub(super) fn has_role(item: &ImplItemFn) -> bool {
    item.attrs.iter().any(|attribute| role(attribute).is_some())
}

pub(super) fn is_timeout(item: &ImplItemFn) -> bool {
    item.attrs.iter().any(|attribute| role(attribute) == Some(Role::Timeout))
}

/// Returns whether `ty` is `Saga<…>`, or a reference to it.
pub(super) fn is_saga(ty: &Type) -> bool {
    match ty {
        Type::Reference(reference) => is_saga(&reference.elem),
        Type::Path(ty) => {
            ty.path.segments.last().is_some_and(|last| last.ident == "Saga" && !last.arguments.is_none())
        }
        _ => false,
    }
}

impl Method {
    /// Parses a method, and removes the attributes that the compiler does not know.
    pub(super) fn parse(item: &mut ImplItemFn, owner: &Type) -> Result<Self> {
        let attributes: Vec<_> = item.attrs.extract_if(.., |attribute| role(attribute).is_some()).collect();
        // The method must be async even if it awaits nothing.
        item.attrs.push(syn::parse_quote!(#[allow(clippy::unused_async)]));
        let mut signature = item.sig.clone();
        for input in &mut item.sig.inputs {
            if let FnArg::Typed(argument) = input {
                argument
                    .attrs
                    .retain(|attribute| !has_name(attribute, "bean") && !has_name(attribute, "header"));
            }
        }
        let (Some(mut role), [attribute]) = (attributes.first().and_then(role), attributes.as_slice()) else {
            let text = "a method has only one of `#[start]`, `#[on]` and `#[timeout]`; add a method for each message";
            return Err(Error::custom(text).with_span(&item.sig.ident));
        };
        let slots = parse_slots(item, role)?;
        let inputs = std::mem::take(&mut signature.inputs).into_iter().zip(&slots);
        signature.inputs =
            inputs.filter(|(_, slot)| matches!(slot, Slot::Extracted)).map(|(input, _)| input).collect();
        let mut correlation = None;
        let listener = parse_attribute(attribute, &mut role, &mut correlation);
        let (listener, mut function) =
            both(listener, Function::parse(&mut signature, &mut item.block, Some(owner)))?;
        let mut first_state = None;
        if role == Role::Start {
            let no_reply = Output { ty: quote!(()), span: function.returned.span };
            first_state = Some(std::mem::replace(&mut function.returned, no_reply));
        }
        Ok(Self { role, function, slots, first_state, listener, correlation })
    }

    pub(super) fn correlation<'a>(&'a self, options: &'a Options) -> Option<&'a Correlation> {
        self.correlation.as_ref().or(options.correlation.as_ref())
    }

    /// Returns whether the first extracted argument can be the payload. Only the compiler knows whether it is.
    pub(super) fn has_payload_position(&self) -> bool {
        matches!(self.function.arguments.first(), Some((_, Source::Extractor)))
    }

    /// Returns the listener's settings with `queue` as its only source.
    pub(super) fn listener_on(&self, queue: &str) -> Listener {
        let mut listener = self.listener.clone();
        listener.settings.retain(|setting| !SOURCE_KEYS.contains(&setting.key.as_str()));
        listener.set("queue", format!("queue://{queue}"));
        listener
    }
}

fn parse_slots(item: &ImplItemFn, role: Role) -> Result<Vec<Slot>> {
    let name = &item.sig.ident;
    if item.sig.asyncness.is_none() {
        return Err(Error::custom("a saga's method must be async; write `async fn`").with_span(name));
    }
    match (role, item.sig.receiver()) {
        (Role::Start, None) if matches!(item.sig.output, syn::ReturnType::Default) => {
            return Err(Error::custom("a `#[start]` method must return the first state; add `-> Self`")
                .with_span(name));
        }
        (Role::Start, None) => {}
        (Role::Start, Some(receiver)) => {
            let text = "a `#[start]` method has no state yet; remove `self`, and return `Self`";
            return Err(Error::custom(text).with_span(receiver));
        }
        (_, Some(receiver)) if matches!(receiver.kind, ReceiverKind::Reference(..)) => {}
        (_, _) => {
            let text = "this method changes the state of a running saga; make `&mut self` its first argument";
            return Err(Error::custom(text).with_span(name));
        }
    }
    let slot = |input: &FnArg| match input {
        FnArg::Receiver(_) => Ok(Slot::State),
        FnArg::Typed(argument) if !is_saga(&argument.ty) => Ok(Slot::Extracted),
        FnArg::Typed(argument) if matches!(*argument.ty, Type::Reference(_)) => Ok(Slot::Saga),
        FnArg::Typed(argument) => {
            Err(Error::custom("the method only borrows the saga; write `&mut Saga<Self>`")
                .with_span(&argument.ty))
        }
    };
    item.sig.inputs.iter().map(slot).collect()
}

/// Takes the saga's own keys from a method's attribute, and parses the rest as the settings of a listener.
fn parse_attribute(
    attribute: &Attribute,
    role: &mut Role,
    correlation: &mut Option<Correlation>,
) -> Result<Listener> {
    let tokens = match &attribute.meta {
        Meta::List(list) => list.tokens.clone(),
        Meta::Path(_) | Meta::NameValue(_) => TokenStream::new(),
    };
    let mut settings = Vec::new();
    for item in NestedMeta::parse_meta_list(tokens)? {
        let NestedMeta::Meta(meta) = &item else {
            settings.push(item);
            continue;
        };
        let is_any = |keys: &[&str]| keys.iter().any(|key| meta.path().is_ident(key));
        if *role == Role::Timeout && (is_any(SOURCE_KEYS) || is_any(&["key", "header"])) {
            let text = "a timeout has its own queue and knows its instance; remove this key";
            return Err(Error::custom(text).with_span(meta));
        } else if is_any(&["key", "header"]) {
            Correlation::set(correlation, meta)?;
        } else if !is_any(&["after_completion"]) {
            settings.push(item);
        } else if *role == Role::Event && matches!(meta, Meta::Path(_)) {
            *role = Role::EventOrLate;
        } else {
            let text = "`after_completion` is a flag of `#[on]`; write `#[on(queue = …, after_completion)]`";
            return Err(Error::custom(text).with_span(meta));
        }
    }
    let placeholder = (*role == Role::Timeout).then(|| quote!(queue = "timeout",));
    Listener::parse(quote!(#placeholder #(#settings),*)).map_err(|error| error.with_span(attribute))
}
