//! Code generation for `#[corriere::bean]`.

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote, quote_spanned};
use syn::spanned::Spanned;
use syn::{Ident, LitStr};

use super::arguments::Bean;
use super::constructor::{BeanType, Constructor};
use crate::argument::Argument;

/// Generates the code that registers a bean type.
///
/// The output contains no `#[allow]` attributes, which would conflict with a `#![forbid]` in the
/// user's crate. Generated items have a `__corriere` prefix, because macro hygiene does not apply
/// to item names.
pub(super) fn registration(bean: &Bean, constructor: &Constructor) -> TokenStream {
    if let Some(error) = close_method_error(bean, constructor) {
        return error;
    }
    let private = quote!(::corriere::__private);
    let Constructor {
        path, arguments, ..
    } = constructor;
    let type_name = &bean.type_name;
    let bean_type = bean_type(constructor);
    let metadata = arguments.iter().map(|argument| {
        let ty = &argument.ty;
        argument.emit(&quote!(#private::ArgumentProbe::<#ty>::BEANS))
    });
    let checks = check_arguments(constructor);
    let prepare = prepare(bean, constructor);
    let probes = interface_probes();
    quote! {
        const _: () = {
            use #private::{NoBean as _, NoConfiguration as _, NoInterface as _, PlainReturn as _};

            type __CorriereBean = #bean_type;

            #private::inventory::submit! {
                #private::BeanType {
                    name: #type_name,
                    bean: #private::BeanRequest::of::<__CorriereBean>(),
                    interfaces: &[#(#probes::REQUEST),*],
                    arguments: &[#(#metadata),*],
                    prepare: __corriere_prepare,
                }
            }

            #checks
            #prepare

            // Using the function as a value stops clippy from suggesting changes to its signature.
            let _ = #path;
        };
    }
}

fn bean_type(constructor: &Constructor) -> TokenStream {
    match &constructor.bean {
        BeanType::Type(ty) => quote!(#ty),
        BeanType::Returned(ty) => quote_spanned! {ty.span()=>
            <#ty as ::corriere::__private::ConstructorOutput<{ ::corriere::__private::Returns::<#ty>::IS_RESULT }>>::Bean
        },
    }
}

fn bean_type_span(constructor: &Constructor) -> Span {
    match &constructor.bean {
        BeanType::Type(ty) | BeanType::Returned(ty) => ty.span(),
    }
}

/// Generates a function that parses the bean's configuration and returns a closure that constructs
/// the bean. The code for each constructor argument uses that argument's span, so that compile
/// errors point at the argument.
fn prepare(bean: &Bean, constructor: &Constructor) -> TokenStream {
    let private = quote!(::corriere::__private);
    let Constructor {
        path,
        arguments,
        is_async,
        returned,
        ..
    } = constructor;

    // Mixed-site hygiene avoids clashes with user identifiers.
    let local = |name: &str| Ident::new(name, Span::mixed_site());
    let settings = local("settings");
    let beans = local("beans");
    let output = local("output");
    let values: Vec<Ident> = (0..arguments.len())
        .map(|index| format_ident!("argument_{index}", span = Span::mixed_site()))
        .collect();

    // Call `prepare` only once per argument, because the compiler reports an unsupported argument
    // type at every use.
    let read = arguments.iter().zip(&values).map(|(argument, value)| {
        let ty = &argument.ty;
        let span = argument.ty.span();
        let via = quote_spanned!(span=> <#private::BeanArgumentKind<{ #private::ArgumentProbe::<#ty>::IS_BEAN }, { #private::ArgumentProbe::<#ty>::IS_CONFIGURATION }> as #private::SelectBeanVia>::Via);
        quote_spanned! {span=>
            let #value = <#ty as #private::ConstructorArgument<#via>>::prepare(#settings.clone())?;
        }
    });
    let is_configuration = arguments.iter().map(is_configuration);
    let awaited = is_async.then(|| quote!(.await));

    // Give `output` a span in the user's code, so that type errors involving it are reported there.
    let output_at = |span: Span| Ident::new("output", Span::mixed_site().located_at(span));
    let spanned_output = output_at(*returned);
    let into_bean = quote_spanned!(*returned=> #private::IntoBean::<__CorriereBean>::into_bean(#spanned_output));
    let new =
        quote_spanned!(bean_type_span(constructor)=> #private::BeanInstance::new::<__CorriereBean>);
    let closed = bean.close.as_ref().map(|close| {
        let spanned_output = output_at(close.span());
        let call = quote_spanned!(close.span()=> <__CorriereBean>::#close(&#spanned_output));
        let finish = quote_spanned!(close.span()=> #private::CloseOutput(#call).finish().await);
        let kind = quote_spanned! {close.span()=>
            #private::CloseProbe::of::<__CorriereBean>(<__CorriereBean>::#close).kind()
        };
        quote! {
            .closed_by(
                #output,
                {
                    use #private::NotAsync as _;
                    #kind
                },
                |#output: #private::Bean<__CorriereBean>| ::std::boxed::Box::pin(async move {
                    use #private::SyncClose as _;
                    #finish
                }),
            )
        }
    });
    let probes = interface_probes();
    quote! {
        fn __corriere_prepare(
            #settings: #private::BeanSettings,
        ) -> ::core::result::Result<#private::BeanConstructor, #private::BeanBuildError> {
            // A bean without a configuration argument accepts no settings.
            if !(false #(|| #is_configuration)*) {
                #settings.clone().ensure_empty()?;
            }
            #(#read)*
            ::core::result::Result::Ok(::std::boxed::Box::new(move |mut #beans| ::std::boxed::Box::pin(async move {
                #(let #values = #values(&mut #beans)?;)*
                // All dependencies have been extracted.
                ::core::mem::drop(#beans);
                let #output = #path(#(#values),*)#awaited;
                let #output = #into_bean?;
                let instance = #new(#output.clone()) #(.and_interface(&#output, #probes::UPCAST))*;
                ::core::result::Result::Ok(instance #closed)
            })))
        }
    }
}

/// Generates compile-time assertions that the constructor has at most one configuration argument,
/// and that this argument has no `#[bean]` attribute.
fn check_arguments(constructor: &Constructor) -> TokenStream {
    let arguments = &constructor.arguments;
    let one = arguments.iter().enumerate().skip(1).map(|(index, argument)| {
        let this = is_configuration(argument);
        let earlier = arguments[..index].iter().map(is_configuration);
        let span = argument.ty.span();
        let message = LitStr::new(
            "a bean constructor can take only one configuration argument; merge them into one type, \
             or use `Bean<T>` for other beans",
            span,
        );
        quote_spanned!(span=> const _: () = ::core::assert!(!(#this && (#(#earlier)||*)), #message);)
    });
    let named = arguments.iter().filter_map(|argument| {
        let bean = argument.bean.as_ref()?;
        let this = is_configuration(argument);
        let message = LitStr::new(
            "`#[bean(\"…\")]` cannot be applied to the configuration argument; use `Bean<T>` to \
             inject a bean",
            bean.span(),
        );
        Some(quote_spanned!(bean.span()=> const _: () = ::core::assert!(!#this, #message);))
    });
    quote!(#(#one)* #(#named)*)
}

fn is_configuration(argument: &Argument) -> TokenStream {
    let ty = &argument.ty;
    quote!(::corriere::__private::ArgumentProbe::<#ty>::IS_CONFIGURATION)
}

/// Returns a compile error if the bean's `close` method has an invalid signature. The macro can
/// check this only if the method is defined in the annotated `impl` block.
fn close_method_error(bean: &Bean, constructor: &Constructor) -> Option<TokenStream> {
    let close = bean.close.as_ref()?;
    let (_, checked) = constructor.methods.iter().find(|(name, _)| close == name)?;
    checked
        .as_ref()
        .err()
        .map(|error| error.clone().write_errors())
}

/// Generates one `InterfaceProbe` type per injectable framework trait, such as `Middleware`. Each
/// probe detects whether the bean implements that trait.
fn interface_probes() -> [TokenStream; 4] {
    let private = quote!(::corriere::__private);
    [
        quote!(MessageConverter),
        quote!(Middleware),
        quote!(ErrorHandler),
        quote!(KeyStore),
    ]
    .map(|interface| quote!(#private::InterfaceProbe::<__CorriereBean, dyn #private::#interface>))
}
