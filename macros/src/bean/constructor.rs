//! Parses and validates the constructor of a `#[corriere::bean]`.

use darling::{Error, Result};
use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote};
use syn::spanned::Spanned;
use syn::{
    Fields, FnArg, ImplItem, ImplItemFn, ItemFn, ItemImpl, ItemStruct, ReceiverKind, ReturnType,
    Safety, Signature, Type, parse_quote,
};

use super::no_names;
use crate::argument::{Argument, BeanNames};

pub(super) struct Constructor {
    /// The path used to call the constructor.
    pub(super) path: TokenStream,
    pub(super) bean: BeanType,
    pub(super) is_async: bool,
    pub(super) arguments: Vec<Argument>,
    /// The span of the return type.
    pub(super) returned: Span,
    /// The name of each function in the `impl` block, paired with an error if the function's
    /// signature makes it unusable as the bean's `close` method.
    pub(super) methods: Vec<(String, Result<()>)>,
}

pub(super) enum BeanType {
    /// The struct, or the self type of the `impl` block.
    Type(Type),
    /// The bean type is inferred from the return type of a free constructor function. The return
    /// type may wrap the bean in a `Result`.
    Returned(Type),
}

impl Constructor {
    /// Parses the `new` function of an `impl` block as a bean constructor.
    pub(super) fn from_impl(item: &ItemImpl, names: Option<BeanNames>) -> Result<Self> {
        if let Some((interface, _)) = &item.trait_ {
            return Err(Error::custom(
                "`#[corriere::bean]` requires an inherent `impl` block, not a trait implementation",
            )
            .with_span(interface));
        }
        if !item.generics.params.is_empty() {
            return Err(Error::custom("a bean type cannot be generic").with_span(&item.generics));
        }

        let functions = || {
            item.items.iter().filter_map(|item| match item {
                ImplItem::Fn(function) => Some(function),
                _ => None,
            })
        };
        let Some(new) = functions().find(|function| function.sig.ident == "new") else {
            return Err(Error::custom(
                "missing bean constructor; add `fn new(config: MyConfig) -> Result<Self, MyError>` \
                 (omit `config` if the bean has no settings)",
            )
            .with_span(&item.self_ty));
        };

        let bean = &*item.self_ty;
        let path = quote!(<#bean>::new);
        let methods = functions()
            .map(|function| (function.sig.ident.to_string(), check_close_method(function)));
        let bean_type = BeanType::Type(bean.clone());
        let mut constructor =
            Self::from_signature(&new.sig, names.unwrap_or_else(no_names), path, bean_type)?;
        constructor.methods = methods.collect();
        Ok(constructor)
    }

    /// Returns the constructor of a struct that is its own configuration.
    pub(super) fn from_struct(item: &ItemStruct) -> Result<Self> {
        if !item.generics.params.is_empty() {
            return Err(Error::custom("a bean type cannot be generic").with_span(&item.generics));
        }
        if !matches!(item.fields, Fields::Named(_)) {
            return Err(Error::custom(
                "a `#[corriere::bean]` struct needs named fields, which are the keys of its table; \
                 for a bean without keys, write `struct Name {}`",
            )
            .with_span(&item.ident));
        }

        let name = &item.ident;
        let bean: Type = parse_quote!(#name);
        Ok(Self {
            path: quote!(::core::convert::identity::<#bean>),
            is_async: false,
            arguments: vec![Argument {
                name: None,
                bean: None,
                ty: bean.clone(),
            }],
            bean: BeanType::Type(bean),
            returned: name.span(),
            methods: Vec::new(),
        })
    }

    /// Parses a free function as a bean constructor.
    pub(super) fn from_function(function: &ItemFn, names: BeanNames) -> Result<Self> {
        let signature = &function.sig;
        let returned = match &signature.output {
            ReturnType::Default => Err(Error::custom(
                "a `#[corriere::bean]` function must return the bean or a `Result` of it",
            )
            .with_span(&signature.ident)),
            ReturnType::Type(_, ty) if matches!(**ty, Type::ImplTrait(_)) => Err(Error::custom(
                "a bean constructor must return a concrete type, not `impl Trait`",
            )
            .with_span(ty)),
            ReturnType::Type(_, ty) => Ok(ty),
        };
        let bean_type = |ty: &Type| BeanType::Returned(ty.clone());
        match returned {
            Ok(ty) => Self::from_signature(
                signature,
                names,
                signature.ident.to_token_stream(),
                bean_type(ty),
            ),
            Err(error) => {
                let other = check(signature, names.errors).err();
                Err(Error::multiple(
                    std::iter::once(error).chain(other).collect(),
                ))
            }
        }
    }

    fn from_signature(
        signature: &Signature,
        names: BeanNames,
        path: TokenStream,
        bean: BeanType,
    ) -> Result<Self> {
        check(signature, names.errors)?;
        let mut names = names.names.into_iter();
        let typed = signature.inputs.iter().filter_map(|input| match input {
            FnArg::Typed(argument) => Some(argument),
            FnArg::Receiver(_) => None,
        });
        let arguments = typed
            .map(|argument| Argument::new(argument, names.next().flatten()))
            .collect();
        Ok(Self {
            path,
            bean,
            is_async: signature.asyncness.is_some(),
            arguments,
            returned: match &signature.output {
                ReturnType::Default => signature.ident.span(),
                ReturnType::Type(_, ty) => ty.span(),
            },
            methods: Vec::new(),
        })
    }
}

fn check(signature: &Signature, names: Result<()>) -> Result<()> {
    let mut errors = Error::accumulator();
    errors.handle(names);
    if let Safety::Unsafe(safety) = &signature.safety {
        errors.push(Error::custom("a bean constructor cannot be `unsafe`").with_span(safety));
    }
    if !signature.generics.params.is_empty() {
        errors.push(
            Error::custom("a bean constructor cannot be generic").with_span(&signature.generics),
        );
    }
    if let Some(clause) = &signature.generics.where_clause {
        errors.push(
            Error::custom("a bean constructor cannot have a `where` clause").with_span(clause),
        );
    }
    for input in &signature.inputs {
        errors.handle(check_argument(input));
    }
    errors.finish()
}

fn check_argument(input: &FnArg) -> Result<()> {
    match input {
        FnArg::Receiver(receiver) => {
            Err(Error::custom("a bean constructor cannot take `self`").with_span(receiver))
        }
        FnArg::Typed(argument) => match &*argument.ty {
            Type::Reference(reference) => Err(Error::custom(
                "a bean constructor must take its arguments by value; use `Bean<T>` for other beans",
            )
            .with_span(reference)),
            Type::ImplTrait(ty) => {
                Err(Error::custom("bean constructor arguments must have concrete types, not `impl Trait`")
                    .with_span(ty))
            }
            _ => Ok(()),
        },
    }
}

fn check_close_method(function: &ImplItemFn) -> Result<()> {
    let expected = "a close method must take only `&self`";
    let mut inputs = function.sig.inputs.iter();
    match (inputs.next(), inputs.next()) {
        (Some(FnArg::Receiver(receiver)), None)
            if matches!(receiver.kind, ReceiverKind::Reference(_, _, None)) =>
        {
            Ok(())
        }
        (_, Some(extra)) => Err(Error::custom(expected).with_span(extra)),
        (Some(first), None) => Err(Error::custom(expected).with_span(first)),
        (None, None) => Err(Error::custom(expected).with_span(&function.sig.ident)),
    }
}
