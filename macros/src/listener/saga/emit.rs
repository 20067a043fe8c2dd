//! Generates the listeners of a saga.

use proc_macro2::TokenStream;
use quote::{ToTokens, format_ident, quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{FnArg, Ident, ImplItem, ImplItemFn, ItemImpl, Type};

use super::inputs::{Input, Inputs};
use super::invoke::Calls;
use super::method::{Method, SOURCE_KEYS, is_saga, is_timeout};
use super::options::Options;
use crate::argument::has_name;
use crate::listener::arguments::{Listener, constant_name};
use crate::listener::emit::{self, Handler, SagaParts};
use crate::listener::function::replace_self;
use crate::listener::invoke::{is_payload, local};

pub(super) fn saga(
    owner: &Type,
    options: &Options,
    inputs: &Inputs<'_>,
    mut sent: &[TokenStream],
) -> TokenStream {
    let private = quote!(::corriere::__private);
    let data_source = match &options.data_source {
        Some(name) => quote!(::core::option::Option::Some(#name)),
        None => quote!(::core::option::Option::None),
    };
    let beans = &quote! {
        #private::BeanArgument {
            name: ::core::option::Option::Some("data_source"),
            bean: #data_source,
            requests: #private::SagaCall::BEANS,
        }
    };
    let calls = Calls {
        owner,
        options,
        beans,
    };
    let mut listeners = Listeners {
        calls,
        items: state_impl(owner, options),
        constants: Vec::new(),
    };
    for input in &inputs.sources {
        // One listener carries the sends of the whole saga.
        listeners.add_input(input, inputs, std::mem::take(&mut sent));
    }
    if !inputs.has_one_queue() {
        for timeout in &inputs.timeouts {
            listeners.add_timeout(timeout);
        }
    }
    let Listeners {
        items, constants, ..
    } = listeners;
    quote! {
        #items

        impl #owner {
            /// All of the saga's listener definitions, for manual registration and tests.
            pub const DEFS: #private::ListenerDef = #private::ListenerDef::group(|| ::std::vec![#(Self::#constants),*]);
        }
    }
}

/// The listeners that have been generated so far.
struct Listeners<'a> {
    calls: Calls<'a>,
    items: TokenStream,
    constants: Vec<Ident>,
}

impl Listeners<'_> {
    fn add_input(&mut self, input: &Input<'_>, inputs: &Inputs<'_>, sent: &[TokenStream]) {
        let Calls {
            owner,
            options: Options { name, .. },
            beans,
        } = self.calls;
        let first = input.routes[0].methods[0].name();
        let (constant, default_id) = if input.is_main {
            ("DEF".to_owned(), name.clone())
        } else {
            (constant_name(&first), format!("{name}_{first}"))
        };
        let return_queue = format!("saga.{name}.{first}");
        let is_topic = input.listener.get("topic").is_some();
        let (kind, timeouts) = if inputs.has_one_queue() {
            (quote!(Only), inputs.timeouts.as_slice())
        } else if is_topic {
            (quote!(Topic { return_queue: #return_queue }), &[][..])
        } else {
            (quote!(Queue), &[][..])
        };
        let invoke = self.calls.handler(&input.routes, timeouts);
        let timeouts: Vec<_> = timeouts.iter().map(|method| &method.function).collect();
        let parts = SagaParts {
            name,
            beans,
            sent,
            input: &kind,
            timeouts: &timeouts,
        };
        let methods = input.routes.iter().flat_map(|route| &route.methods);
        let functions = methods.map(|method| &method.function).collect();
        let handler = Handler {
            default_id,
            functions,
            invoke,
            routes: Vec::new(),
            saga: Some(parts),
        };
        self.define(&constant, &handler, input.listener.clone());
        if !is_topic {
            return;
        }

        let mut listener = on_queue(input.listener.clone(), &return_queue);
        let main = format_ident!("{constant}");
        let invocation = local("invocation");
        let kind = quote!(Internal { queue: #return_queue });
        let handler = Handler {
            default_id: format!(
                "{}_held",
                listener.id.take().as_deref().unwrap_or(&handler.default_id)
            ),
            functions: handler.functions,
            invoke: quote!(|#invocation| <#owner>::#main.invoke(#invocation)),
            routes: Vec::new(),
            saga: Some(SagaParts {
                sent: &[],
                input: &kind,
                ..parts
            }),
        };
        self.define(&format!("{constant}_HELD"), &handler, listener);
    }

    /// Adds the listener of a timeout that has its own queue. It inherits the settings of the
    /// saga's attribute.
    fn add_timeout(&mut self, method: &Method) {
        let Calls {
            options:
                Options {
                    name,
                    listener: main,
                    ..
                },
            beans,
            ..
        } = self.calls;
        let mut listener = method.attribute.listener.clone().unwrap_or(Listener {
            id: None,
            settings: Vec::new(),
        });
        for setting in main.iter().flat_map(|main| &main.settings) {
            if listener.get(&setting.key).is_none() && setting.key != "send_to" {
                listener.settings.push(setting.clone());
            }
        }

        let queue = format!("saga.{name}.{}", method.name());
        let kind = quote!(Internal { queue: #queue });
        let handler = Handler {
            default_id: format!("{name}_{}", method.name()),
            functions: vec![&method.function],
            invoke: self.calls.handler(&[], &[method]),
            routes: Vec::new(),
            saga: Some(SagaParts {
                name,
                beans,
                sent: &[],
                input: &kind,
                timeouts: &[],
            }),
        };
        self.define(
            &format!("{}_DEF", constant_name(&method.name())),
            &handler,
            on_queue(listener, &queue),
        );
    }

    fn define(&mut self, constant: &str, handler: &Handler<'_>, listener: Listener) {
        self.constants.push(format_ident!("{constant}"));
        self.items.extend(emit::listeners(
            self.calls.owner,
            constant,
            handler,
            &[listener],
        ));
    }
}

/// Makes `queue` the listener's only source.
fn on_queue(mut listener: Listener, queue: &str) -> Listener {
    listener
        .settings
        .retain(|setting| !SOURCE_KEYS.contains(&setting.key.as_str()));
    listener.set("queue", format!("queue://{queue}"));
    listener
}

/// Generates the constant of each `#[timeout]` method.
pub(super) fn timeout_constants(block: &ItemImpl) -> TokenStream {
    let mut constants = TokenStream::new();
    if !block.generics.params.is_empty() {
        return constants;
    }
    let private = quote!(::corriere::__private);
    let owner = &block.self_ty;
    for item in &block.items {
        if let ImplItem::Fn(item) = item
            && is_timeout(item)
        {
            let name = item.sig.ident.unraw().to_string();
            let visibility = &item.vis;
            let constant = format_ident!("{}", constant_name(&name));
            let payload = replace_self(timeout_payload(item), owner);
            constants.extend(quote! {
                const _: () = {
                    use #private::{NoBody as _, NoContext as _};

                    impl #owner {
                        /// The timeout that calls the method of the same name.
                        #visibility const #constant: #private::SagaTimeout<Self, #payload> = #private::SagaTimeout::new(#name);
                    }
                };
            });
        }
    }
    constants
}

/// Generates the type of a timeout's payload. Only the compiler knows whether the first argument is
/// one.
fn timeout_payload(item: &ImplItemFn) -> TokenStream {
    let first = item.sig.inputs.iter().find_map(|input| match input {
        FnArg::Typed(argument) if !is_saga(&argument.ty) => Some(argument),
        _ => None,
    });
    match first {
        Some(argument)
            if !argument
                .attrs
                .iter()
                .any(|attribute| has_name(attribute, "header")) =>
        {
            let ty = &argument.ty;
            let is_payload = is_payload(&argument.ty);
            quote!(<#ty as ::corriere::__private::TimeoutArgument<{ #is_payload }>>::Payload)
        }
        _ => quote!(()),
    }
}

fn state_impl(owner: &Type, options: &Options) -> TokenStream {
    let private = quote!(::corriere::__private);
    let name = &options.name;
    let version = local("version");
    let json = local("json");
    let former = (1_u32..).zip(&options.upgrades_from).map(|(number, ty)| {
        quote_spanned!(ty.span()=> if #version == #number { return #private::upgrade_state::<#ty, Self>(#json); })
    });
    let key = options
        .key_type
        .as_ref()
        .map_or_else(|| quote!(::std::string::String), ToTokens::to_token_stream);
    let current = options.upgrades_from.len() as u32 + 1;
    quote! {
        impl #private::SagaState for #owner {
            type Key = #key;

            const NAME: &'static str = #name;
            const VERSION: u32 = #current;

            fn read(#version: u32, #json: &[u8]) -> ::core::result::Result<Self, #private::ListenerError> {
                #(#former)*
                #private::current_state::<Self>(#json)
            }
        }
    }
}
