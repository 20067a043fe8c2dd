//! Finds the destinations that a saga sends to, for the AsyncAPI document.

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use quote::ToTokens;
use syn::{FnArg, ImplItem, ItemImpl, Pat, Path};

use super::method::is_saga;
use crate::listener::function::replace_self;

/// Returns each constant that a function of `block` passes to `Saga::send`.
pub(super) fn destinations(block: &ItemImpl) -> Vec<TokenStream> {
    let mut constants = Vec::new();
    for item in &block.items {
        let ImplItem::Fn(function) = item else {
            continue;
        };
        let body = replace_self(function.block.to_token_stream(), &block.self_ty);
        // The generated code is outside the function, and could not name an item that is local or
        // conditional.
        if mentions(
            function.to_token_stream(),
            &["use", "const", "static", "cfg"],
        ) {
            continue;
        }
        for input in &function.sig.inputs {
            if let FnArg::Typed(argument) = input
                && let Pat::Ident(name) = &*argument.pat
                && is_saga(&argument.ty)
            {
                collect(body.clone(), &name.ident.to_string(), &mut constants);
            }
        }
    }
    constants
}

fn mentions(tokens: TokenStream, words: &[&str]) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(word) => words.iter().any(|wanted| word == wanted),
        TokenTree::Group(group) => mentions(group.stream(), words),
        TokenTree::Punct(_) | TokenTree::Literal(_) => false,
    })
}

fn collect(tokens: TokenStream, saga: &str, constants: &mut Vec<TokenStream>) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    for (index, token) in tokens.iter().enumerate() {
        let TokenTree::Group(group) = token else {
            continue;
        };
        collect(group.stream(), saga, constants);
        if let [
            ..,
            TokenTree::Ident(receiver),
            TokenTree::Punct(_),
            TokenTree::Ident(method),
        ] = &tokens[..index]
            && receiver == saga
            && method == "send"
            && group.delimiter() == Delimiter::Parenthesis
        {
            let is_comma = |token: &TokenTree| matches!(token, TokenTree::Punct(mark) if mark.as_char() == ',');
            let first: TokenStream = group
                .stream()
                .into_iter()
                .take_while(|token| !is_comma(token))
                .collect();
            if is_constant(&first)
                && !constants
                    .iter()
                    .any(|known| known.to_string() == first.to_string())
            {
                constants.push(first);
            }
        }
    }
}

/// Returns whether `tokens` is a string or the path of a constant.
fn is_constant(tokens: &TokenStream) -> bool {
    let Ok(path) = syn::parse2::<Path>(tokens.clone()) else {
        return syn::parse2::<syn::LitStr>(tokens.clone()).is_ok();
    };
    path.segments
        .last()
        .is_some_and(|last| !last.ident.to_string().contains(char::is_lowercase))
}
