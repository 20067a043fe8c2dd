//! Parses and validates the function annotated with `#[jms_listener]`.

use darling::{Error, Result};
use proc_macro2::{Group, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::spanned::Spanned;
use syn::{
    Block, FnArg, Ident, LitStr, ReceiverKind, ReturnType, Safety, Signature, Type, parse_quote,
    parse_quote_spanned,
};

use super::header::{is_header_wrapper, take_header_name};
use crate::argument::{Argument, take_bean_names};

/// A validated handler signature.
pub(super) struct Function {
    pub(super) name: Ident,
    /// The expression that refers to the handler: `on_order` or `<Shop>::on_order`.
    pub(super) path: TokenStream,
    /// Whether the handler is a plain `fn`, which runs on the blocking thread pool.
    pub(super) blocking: bool,
    pub(super) arguments: Vec<(Argument, Source)>,
    pub(super) returned: Output,
}

/// The source of a handler argument's value.
pub(super) enum Source {
    /// The argument's type implements `FromDelivery`.
    Extractor,
    /// The argument is `&self`, which is borrowed from a `Bean<Self>`.
    Receiver,
    /// The argument is the header or property with this name.
    Header(String),
}

/// The handler's return type. The macro cannot tell whether the type is a `Result`, because it
/// cannot resolve type aliases. The generated code makes that distinction at compile time instead.
#[derive(Clone)]
pub(super) struct Output {
    pub(super) ty: TokenStream,
    pub(super) span: Span,
}

impl Function {
    /// Parses a handler's signature and removes the attributes of its arguments. `owner` is the
    /// type of the enclosing `impl` block, if any. Reports all errors instead of stopping at the
    /// first.
    pub(super) fn parse(
        signature: &mut Signature,
        body: &mut Block,
        owner: Option<&Type>,
    ) -> Result<Self> {
        let mut errors = Error::accumulator();
        errors.handle(no_qualifiers(signature));
        errors.handle(no_generics(signature));
        let beans = take_bean_names(&mut signature.inputs);
        errors.handle(beans.errors);
        let headers: Vec<_> = signature
            .inputs
            .iter_mut()
            .map(|input| errors.handle(take_header_name(input)).flatten())
            .collect();
        errors.handle(no_header_wrappers(signature, body));
        let resolved = owner
            .and_then(|owner| syn::parse2(replace_self(signature.to_token_stream(), owner)).ok());
        let signature: &Signature = resolved.as_ref().unwrap_or(signature);
        let inputs = signature.inputs.iter().zip(beans.names).zip(headers);
        let arguments = inputs
            .filter_map(|((input, bean), header)| {
                errors.handle(argument(input, bean, header, owner))
            })
            .collect();
        let returned = errors.handle(Output::parse(&signature.output));
        errors.finish()?;
        let name = &signature.ident;
        Ok(Self {
            name: name.clone(),
            path: owner.map_or_else(|| quote!(#name), |owner| quote!(<#owner>::#name)),
            blocking: signature.asyncness.is_none(),
            arguments,
            returned: returned.ok_or_else(|| Error::custom("invalid return type"))?,
        })
    }

    /// Returns the types of the arguments that are extracted with `FromDelivery`. The payload
    /// argument, if any, is among them.
    pub(super) fn extractors(&self) -> impl Iterator<Item = &Type> {
        let extractors = self
            .arguments
            .iter()
            .filter(|(_, source)| matches!(source, Source::Extractor));
        extractors.map(|(argument, _)| &argument.ty)
    }
}

/// Replaces `Self` with `owner`, because the generated code is outside the `impl` block.
pub(super) fn replace_self(tokens: TokenStream, owner: &Type) -> TokenStream {
    let replace = |token| match token {
        TokenTree::Ident(name) if name == "Self" => owner.to_token_stream(),
        TokenTree::Group(group) => {
            let mut replaced = Group::new(group.delimiter(), replace_self(group.stream(), owner));
            replaced.set_span(group.span());
            replaced.into_token_stream()
        }
        other => other.into(),
    };
    tokens.into_iter().map(replace).collect()
}

/// Reports an error for arguments of the unsupported type `Header<T>`. On error, also strips the
/// function's arguments and body to suppress follow-up compiler errors about the unknown type.
fn no_header_wrappers(signature: &mut Signature, body: &mut Block) -> Result<()> {
    let is_wrapper =
        |input: &&FnArg| matches!(input, FnArg::Typed(argument) if is_header_wrapper(&argument.ty));
    let Some(input) = signature.inputs.iter().find(is_wrapper) else {
        return Ok(());
    };
    let error = syn::Error::new_spanned(
        input,
        "headers are read with an attribute, not with a `Header<T>` type; write `#[header(\"name\")] value: String`, \
         or use `Option<String>` if the header may be absent",
    );
    signature.inputs.clear();
    *body = parse_quote!({ ::core::unreachable!() });
    Err(error.into())
}

impl Output {
    fn parse(output: &ReturnType) -> Result<Self> {
        match output {
            ReturnType::Default => Ok(Self {
                ty: quote!(()),
                span: Span::call_site(),
            }),
            ReturnType::Type(_, ty) if matches!(**ty, Type::ImplTrait(_)) => Err(Error::custom(
                "a listener cannot return `impl Trait`; use a concrete type, or `async fn` instead \
                 of returning a future",
            )
            .with_span(ty)),
            ReturnType::Type(_, ty) => Ok(Self {
                ty: ty.to_token_stream(),
                span: ty.span(),
            }),
        }
    }
}

fn no_qualifiers(signature: &Signature) -> Result<()> {
    let mut errors = Error::accumulator();
    let mut reject = |tokens: &dyn ToTokens, qualifier: &str| {
        errors.push(
            Error::custom(format!("a listener cannot be {qualifier}"))
                .with_span(&tokens.to_token_stream()),
        );
    };
    if let Some(constness) = &signature.constness {
        reject(constness, "`const`");
    }
    if let Safety::Unsafe(safety) = &signature.safety {
        reject(safety, "`unsafe`");
    }
    if let Some(abi) = &signature.abi {
        reject(abi, "`extern`");
    }
    if let Some(variadic) = &signature.variadic {
        reject(variadic, "variadic");
    }
    errors.finish()
}

fn no_generics(signature: &Signature) -> Result<()> {
    let generics = &signature.generics;
    if !generics.params.is_empty() {
        return Err(Error::custom(
            "a listener cannot be generic; its argument types determine how the message is decoded",
        )
        .with_span(&generics.params));
    }
    match &generics.where_clause {
        Some(clause) => {
            Err(Error::custom("a listener cannot have a `where` clause").with_span(clause))
        }
        None => Ok(()),
    }
}

fn argument(
    input: &FnArg,
    bean: Option<LitStr>,
    header: Option<String>,
    owner: Option<&Type>,
) -> Result<(Argument, Source)> {
    match input {
        FnArg::Receiver(receiver) => match (owner, &receiver.kind) {
            (Some(owner), ReceiverKind::Reference(_, _, None)) => {
                let ty = parse_quote_spanned!(receiver.span()=> ::corriere::__private::Bean<#owner>);
                Ok((Argument { name: Some("self".to_owned()), bean, ty }, Source::Receiver))
            }
            (Some(_), _) => Err(Error::custom(
                "a listener method must take `&self`, because all workers share the bean; keep mutable state \
                 in a `Mutex` or an atomic",
            )
            .with_span(receiver)),
            (None, _) => {
                Err(Error::custom("a listener method requires `#[jms_listeners]` on its `impl` block")
                    .with_span(receiver))
            }
        },
        FnArg::Typed(argument) => match &*argument.ty {
            Type::Reference(reference) => {
                Err(Error::custom("a listener must take its arguments by value; remove the `&`")
                    .with_span(reference))
            }
            Type::ImplTrait(ty) => {
                Err(Error::custom("listener arguments must have concrete types, not `impl Trait`")
                    .with_span(ty))
            }
            _ => Ok((Argument::new(argument, bean), header.map_or(Source::Extractor, Source::Header))),
        },
    }
}
