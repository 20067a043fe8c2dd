//! Parses the `#[start]`, `#[on]`, `#[missing]` and `#[timeout]` methods of a saga.

use darling::ast::NestedMeta;
use darling::{Error, Result};
use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::ext::IdentExt;
use syn::{
    Attribute, FnArg, GenericArgument, ImplItemFn, Meta, Path, PathArguments, ReceiverKind, Type,
    parse_quote,
};

use super::options::{Correlation, has_key, parse_listener};
use crate::argument::{both, has_name};
use crate::listener::arguments::Listener;
use crate::listener::function::{Function, Output, Source};

/// The keys that select the messages of a listener.
pub(super) const SOURCE_KEYS: &[&str] = &[
    "queue",
    "topic",
    "selector",
    "durable",
    "shared",
    "subscription",
    "client_id",
    "no_local",
];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Start,
    On,
    Missing,
    Timeout,
}

/// What a method does with a message that comes after the end of its instance.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Late {
    Handle,
    Restart,
    Ignore,
}

/// The flags of a method's attribute, with the roles that can have each and their names.
const FLAGS: [(&str, Late, &[Role], &str); 3] = [
    ("after_completion", Late::Handle, &[Role::On], "`#[on]`"),
    (
        "restart_completed",
        Late::Restart,
        &[Role::Start],
        "`#[start]`",
    ),
    (
        "ignore_late",
        Late::Ignore,
        &[Role::Start, Role::On],
        "`#[start]` and `#[on]`",
    ),
];

/// An argument of a method.
pub(super) enum Slot {
    State,
    Saga,
    /// The next argument of [`Method::function`].
    Extracted,
}

pub(super) struct Method {
    pub(super) role: Role,
    /// The method as a listener: without `self` and the `Saga`, with the enum in place of its
    /// variant's value, and with only the reply as its return type.
    pub(super) function: Function,
    pub(super) slots: Vec<Slot>,
    /// The declared type of the first extracted argument, if it can be the payload. Only the
    /// compiler knows whether it is.
    pub(super) payload: Option<Type>,
    /// Set for a start without `self`.
    pub(super) constructor: Option<Constructor>,
    pub(super) attribute: MethodAttribute,
}

pub(super) struct Constructor {
    pub(super) returned: Output,
    /// Whether the state is the first half of a pair.
    pub(super) has_reply: bool,
}

#[derive(Default)]
pub(super) struct MethodAttribute {
    pub(super) variant: Option<Path>,
    /// The listener's settings, if there are any. For a timeout, the queue is a placeholder.
    pub(super) listener: Option<Listener>,
    pub(super) correlation: Option<Correlation>,
    pub(super) flags: Vec<Late>,
}

fn role(attribute: &Attribute) -> Option<Role> {
    let roles = [
        ("start", Role::Start),
        ("on", Role::On),
        ("missing", Role::Missing),
        ("timeout", Role::Timeout),
    ];
    roles
        .into_iter()
        .find(|(name, _)| attribute.path().is_ident(name))
        .map(|(_, role)| role)
}

pub(super) fn has_role(item: &ImplItemFn) -> bool {
    item.attrs.iter().any(|attribute| role(attribute).is_some())
}

pub(super) fn is_timeout(item: &ImplItemFn) -> bool {
    item.attrs
        .iter()
        .any(|attribute| role(attribute) == Some(Role::Timeout))
}

/// Returns whether `ty` is `Saga<…>`, or a reference to it.
pub(super) fn is_saga(ty: &Type) -> bool {
    match ty {
        Type::Reference(reference) => is_saga(&reference.elem),
        Type::Path(ty) => ty
            .path
            .segments
            .last()
            .is_some_and(|last| last.ident == "Saga" && !last.arguments.is_none()),
        _ => false,
    }
}

impl Method {
    /// Parses a method, and removes the attributes that the compiler does not know.
    pub(super) fn parse(item: &mut ImplItemFn, owner: &Type) -> Result<Self> {
        let attributes: Vec<_> = item
            .attrs
            .extract_if(.., |attribute| role(attribute).is_some())
            .collect();
        // The method must be async even if it awaits nothing.
        item.attrs
            .push(parse_quote!(#[allow(clippy::unused_async)]));
        let mut signature = item.sig.clone();
        for input in &mut item.sig.inputs {
            if let FnArg::Typed(argument) = input {
                argument.attrs.retain(|attribute| {
                    !has_name(attribute, "bean") && !has_name(attribute, "header")
                });
            }
        }
        let (Some(role), [attribute]) = (attributes.first().and_then(role), attributes.as_slice())
        else {
            let text = "a method has only one of `#[start]`, `#[on]`, `#[missing]` and `#[timeout]`; add a method for each message";
            return Err(Error::custom(text).with_span(&item.sig.ident));
        };

        let slots = parse_slots(item, role)?;
        let inputs = std::mem::take(&mut signature.inputs)
            .into_iter()
            .zip(&slots);
        signature.inputs = inputs
            .filter(|(_, slot)| matches!(slot, Slot::Extracted))
            .map(|(input, _)| input)
            .collect();
        let (attribute, mut function) = both(
            parse_attribute(attribute, role),
            Function::parse(&mut signature, &mut item.block, Some(owner)),
        )?;
        let mut constructor = None;
        if item.sig.receiver().is_some() {
            check_reply(&function.returned, owner)
                .map_err(|error| error.with_span(&item.sig.ident))?;
        } else if role == Role::Start {
            constructor = Some(take_state(&mut function.returned)?);
        }

        let mut payload = None;
        if let Some((first, Source::Extractor)) = function.arguments.first_mut() {
            payload = Some(first.ty.clone());
            if let Some(Path {
                leading_colon,
                segments,
            }) = &attribute.variant
            {
                let enumeration = segments.iter().take(segments.len() - 1);
                first.ty = parse_quote!(#leading_colon #(#enumeration)::*);
            }
        }

        Ok(Self {
            role,
            function,
            slots,
            payload,
            constructor,
            attribute,
        })
    }

    pub(super) fn name(&self) -> String {
        self.function.name.unraw().to_string()
    }

    /// Returns the variants of `SagaRole` for which the method is called.
    pub(super) fn situations(&self) -> Vec<&'static str> {
        let mut situations = match self.role {
            Role::Start if self.constructor.is_some() => vec!["Start"],
            Role::Start => vec!["Start", "Running"],
            Role::On => vec!["Running"],
            Role::Missing => vec!["Missing"],
            Role::Timeout => vec!["Timeout"],
        };
        for flag in &self.attribute.flags {
            match flag {
                Late::Handle => situations.push("Completed"),
                Late::Restart => situations.push("Restart"),
                Late::Ignore => {}
            }
        }
        situations
    }

    pub(super) fn error(&self, text: &str) -> Error {
        Error::custom(text).with_span(&self.function.name)
    }
}

/// Returns the `T` of a `Result<T, E>` or an `Option<T>`, and any other type unchanged.
fn success_type(ty: &Type) -> &Type {
    if let Type::Path(path) = ty
        && let Some(last) = path.path.segments.last()
        && (last.ident == "Option" || last.ident.to_string().ends_with("Result"))
        && let PathArguments::AngleBracketed(arguments) = &last.arguments
        && let Some(GenericArgument::Type(inner)) = arguments.args.first()
    {
        return success_type(inner);
    }
    ty
}

fn check_reply(returned: &Output, owner: &Type) -> Result<()> {
    let ty = syn::parse2(returned.ty.clone())?;
    if success_type(&ty).to_token_stream().to_string() != owner.to_token_stream().to_string() {
        return Ok(());
    }
    Err(Error::custom(
        "the returned value would be a reply, and the state would not change; write `*self = …` and return nothing, or \
         return `Reply<Self>` to reply with the state",
    ))
}

/// Leaves only the reply in the return type of a start.
fn take_state(returned: &mut Output) -> Result<Constructor> {
    let reply = match success_type(&syn::parse2(returned.ty.clone())?) {
        Type::Tuple(pair) if pair.elems.len() == 2 => Some(pair.elems[1].to_token_stream()),
        _ => None,
    };
    let constructor = Constructor {
        returned: returned.clone(),
        has_reply: reply.is_some(),
    };
    returned.ty = reply.unwrap_or_else(|| quote!(()));
    Ok(constructor)
}

fn parse_slots(item: &ImplItemFn, role: Role) -> Result<Vec<Slot>> {
    let name = &item.sig.ident;
    if item.sig.asyncness.is_none() {
        return Err(
            Error::custom("a saga's method must be async; write `async fn`").with_span(name),
        );
    }

    match (role, item.sig.receiver()) {
        (Role::Start, None) if matches!(item.sig.output, syn::ReturnType::Default) => {
            return Err(Error::custom(
                "a `#[start]` method must return the first state; add `-> Self`",
            )
            .with_span(name));
        }
        (Role::Start | Role::Missing, None) => {}
        (Role::Start, Some(receiver))
            if !matches!(receiver.kind, ReceiverKind::Reference(_, _, Some(_))) =>
        {
            let text = "a `#[start]` method creates the state; remove `self` and return `Self`, or take `&mut self` to \
                        begin from `Self::default()`";
            return Err(Error::custom(text).with_span(receiver));
        }
        (Role::Missing, Some(receiver)) => {
            return Err(
                Error::custom("a `#[missing]` method has no state; remove `self`")
                    .with_span(receiver),
            );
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
        FnArg::Typed(argument) if role == Role::Missing => {
            let text = "a `#[missing]` method has no instance; send with a `Bean<JmsTemplate>` argument instead";
            Err(Error::custom(text).with_span(&argument.ty))
        }
        FnArg::Typed(argument) if matches!(*argument.ty, Type::Reference(_)) => Ok(Slot::Saga),
        FnArg::Typed(argument) => Err(Error::custom(
            "the method only borrows the saga; write `&mut Saga<Self>`",
        )
        .with_span(&argument.ty)),
    };
    item.sig.inputs.iter().map(slot).collect()
}

/// Takes the saga's own keys from a method's attribute, and parses the rest as the settings of a
/// listener.
fn parse_attribute(attribute: &Attribute, role: Role) -> Result<MethodAttribute> {
    let tokens = match &attribute.meta {
        Meta::List(list) => list.tokens.clone(),
        Meta::Path(_) | Meta::NameValue(_) => TokenStream::new(),
    };
    let mut parsed = MethodAttribute::default();
    let mut settings = Vec::new();
    for item in NestedMeta::parse_meta_list(tokens)? {
        let NestedMeta::Meta(meta) = &item else {
            settings.push(item);
            continue;
        };
        let is_key = has_key(&item, &["key", "header"]);
        let is_variant = meta.path().segments.len() > 1;
        let is_bare = matches!(meta, Meta::Path(_));
        let reject = |text: &str| Err(Error::custom(text).with_span(meta));
        if role == Role::Timeout && (is_key || is_variant || has_key(&item, SOURCE_KEYS)) {
            return reject("a timeout knows its queue and its instance; remove this key");
        } else if is_key {
            Correlation::set(&mut parsed.correlation, meta)?;
        } else if is_variant {
            if !is_bare || parsed.variant.is_some() {
                return reject(
                    "a method takes one variant, without a pattern; write `#[on(Event::Paid)]`",
                );
            }
            parsed.variant = Some(meta.path().clone());
        } else if let Some((name, flag, roles, names)) =
            FLAGS.iter().find(|(name, ..)| has_key(&item, &[name]))
        {
            if !is_bare || !roles.contains(&role) {
                return reject(&format!(
                    "`{name}` is a flag of {names}, and takes no value"
                ));
            }
            parsed.flags.push(*flag);
        } else {
            settings.push(item);
        }
    }
    let Some(first) = settings.first() else {
        return Ok(parsed);
    };

    if role == Role::Timeout {
        settings.push(parse_quote!(queue = "timeout"));
    } else if !settings
        .iter()
        .any(|item| has_key(item, &["queue", "topic"]))
    {
        let text = "expected a variant such as `Event::Paid`, `key`, `header`, `after_completion`, `restart_completed` or \
                    `ignore_late`; the settings of a listener go in the attribute that has its `queue` or `topic`";
        return Err(Error::custom(text).with_span(first));
    }
    parsed.listener = Some(parse_listener(&settings).map_err(|error| error.with_span(attribute))?);
    Ok(parsed)
}
