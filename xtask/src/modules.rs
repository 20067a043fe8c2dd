//! Finds the modules of a crate and the imports between them, for all features and without test
//! code.
//!
//! This reads tokens instead of a syntax tree, so it also sees the paths in macros.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use proc_macro2::TokenTree::{self, Group, Ident, Punct};
use proc_macro2::{Delimiter, TokenStream};

const ITEM_KEYWORDS: &[&str] = &[
    "const", "enum", "fn", "impl", "static", "struct", "trait", "type",
];

/// The names by which the broker's handlers and their closures refer to the state machine.
const RECEIVERS: &[&str] = &["self", "machine"];

/// The longest chain of re-exports that is followed. An import such as `use name::name` appears
/// endless.
const MAX_RE_EXPORTS: usize = 8;

/// The names that lead from the crate's root to a module.
pub(crate) type ModulePath = Vec<String>;

/// The segments of a path as it is written, such as `super::Session`.
type SourcePath = Vec<String>;

#[derive(Default)]
pub(crate) struct Modules(BTreeMap<ModulePath, Module>);

#[derive(Default)]
struct Module {
    file: String,
    definitions: BTreeSet<String>,
    /// What each name that a `use` declares stands for.
    aliases: BTreeMap<String, SourcePath>,
    globs: Vec<SourcePath>,
    /// Every path in the module, with its line number.
    paths: Vec<(usize, SourcePath)>,
    /// The methods that the module calls on one of [`RECEIVERS`], each with its line number.
    calls: Vec<(usize, String)>,
    /// The submodules, each with its contents unless it has a file of its own.
    children: Vec<(String, Option<TokenStream>)>,
}

impl Modules {
    /// Reads the crate whose root module is the file `root`.
    pub(crate) fn load(root: &Path) -> Result<Self> {
        let mut modules = Self::default();
        let mut pending = vec![(ModulePath::new(), root.to_owned(), tokenize(root)?)];
        while let Some((path, file, tokens)) = pending.pop() {
            let mut module = Module {
                file: file.display().to_string(),
                ..Module::default()
            };
            module.scan(tokens);
            for (name, contents) in module.children.drain(..) {
                let child = [path.as_slice(), &[name]].concat();
                if let Some(tokens) = contents {
                    pending.push((child, file.clone(), tokens));
                    continue;
                }
                let directory = root.with_file_name(child.join("/"));
                let mut file = directory.with_extension("rs");
                if !file.exists() {
                    file = directory.join("mod.rs");
                }
                let tokens = tokenize(&file)?;
                pending.push((child, file, tokens));
            }
            modules.0.insert(path, module);
        }
        Ok(modules)
    }

    /// Lists each import as the importing module, the module that defines the item, and a
    /// description.
    pub(crate) fn imports(&self) -> Vec<(&ModulePath, ModulePath, String)> {
        let mut imports = Vec::new();
        for (from, module) in &self.0 {
            for (line, path) in &module.paths {
                if let Some(to) = self.resolve(from, path, MAX_RE_EXPORTS) {
                    imports.push((
                        from,
                        to,
                        format!("{}:{line}: `{}`", module.file, path.join("::")),
                    ));
                }
            }
        }
        imports
    }

    /// Like [`Self::imports`], for the method calls between the modules within `parent`, which
    /// implement one type.
    pub(crate) fn calls(&self, parent: &[String]) -> Vec<(&ModulePath, ModulePath, String)> {
        let members: Vec<_> = self
            .0
            .iter()
            .filter(|(path, _)| path.starts_with(parent))
            .collect();
        let mut calls = Vec::new();
        for &(from, module) in &members {
            for (line, name) in &module.calls {
                if !module.definitions.contains(name)
                    && let Some(&(to, _)) = members
                        .iter()
                        .find(|(_, other)| other.definitions.contains(name))
                {
                    calls.push((
                        from,
                        to.clone(),
                        format!("{}:{line}: `{name}`", module.file),
                    ));
                }
            }
        }
        calls
    }

    /// Returns the module that `path` leads to, or `None` if it names a local item or one of
    /// another crate.
    fn resolve(&self, from: &[String], path: &[String], hops: usize) -> Option<ModulePath> {
        let hops = hops.checked_sub(1)?;
        let mut current = from.to_vec();
        for (index, name) in path.iter().enumerate() {
            let child = [&current, &path[index..=index]].concat();
            match name.as_str() {
                "crate" => current.clear(),
                "super" => current.truncate(current.len().checked_sub(1)?),
                "self" => {}
                _ if self.0.contains_key(&child) => current = child,
                _ => match self.0[&current].aliases.get(name) {
                    Some(alias) => {
                        return self.resolve(&current, &[alias, &path[index + 1..]].concat(), hops);
                    }
                    None if index == 0 => return None,
                    None => {
                        return Some(self.find_in_globs(&current, name, hops).unwrap_or(current));
                    }
                },
            }
        }
        Some(current)
    }

    fn find_in_globs(&self, module: &[String], name: &str, hops: usize) -> Option<ModulePath> {
        let mut sources = self.0[module]
            .globs
            .iter()
            .filter_map(|glob| self.resolve(module, glob, hops));
        sources.find(|source| self.0[source].definitions.contains(name))
    }
}

impl Module {
    fn scan(&mut self, tokens: TokenStream) {
        let tokens = Vec::from_iter(tokens);
        let mut rest = tokens.as_slice();
        while let [first, tail @ ..] = rest {
            rest = tail;
            match (first, tail) {
                (Punct(_), [Group(attribute), item @ ..])
                    if is(first, '#') && is_test_only(attribute) =>
                {
                    rest = skip_item(item);
                }
                (Ident(word), [Ident(name), body, after @ ..]) if word == "mod" => {
                    let contents = if let Group(body) = body {
                        Some(body.stream())
                    } else {
                        None
                    };
                    self.children.push((name.to_string(), contents));
                    rest = after;
                }
                (Ident(word), _) if word == "use" => rest = self.scan_use(&[], tail),
                (Ident(_), [Ident(name), ..]) if is_item_keyword(first) => {
                    self.definitions.insert(name.to_string());
                }
                (Ident(word), [dot, Ident(method), Group(arguments), ..])
                    if is(dot, '.')
                        && arguments.delimiter() == Delimiter::Parenthesis
                        && RECEIVERS.iter().any(|receiver| word == receiver) =>
                {
                    self.calls
                        .push((method.span().start().line, method.to_string()));
                }
                (Ident(word), _) => {
                    let mut path = vec![word.to_string()];
                    while let Some([Ident(name), after @ ..]) = strip_separator(rest) {
                        path.push(name.to_string());
                        rest = after;
                    }
                    if path.len() > 1 {
                        self.paths.push((word.span().start().line, path));
                    }
                }
                (Group(group), _) => self.scan(group.stream()),
                _ => {}
            }
        }
    }

    /// Reads the part of a `use` declaration that follows `prefix`, and returns the remaining
    /// tokens.
    fn scan_use<'a>(&mut self, prefix: &[String], tokens: &'a [TokenTree]) -> &'a [TokenTree] {
        let [first, rest @ ..] = tokens else {
            return tokens;
        };
        let mut path = prefix.to_vec();
        match first {
            Group(list) => {
                for entry in Vec::from_iter(list.stream()).split(|token| is(token, ',')) {
                    self.scan_use(prefix, entry);
                }
                return rest;
            }
            Ident(name) => {
                if name != "self" || prefix.is_empty() {
                    path.push(name.to_string());
                }
                if let Some(rest) = strip_separator(rest) {
                    return self.scan_use(&path, rest);
                }
                let alias = match rest {
                    [Ident(word), alias, ..] if word == "as" => alias.to_string(),
                    _ => path[path.len() - 1].clone(),
                };
                self.aliases.insert(alias, path.clone());
            }
            _ if is(first, '*') => self.globs.push(path.clone()),
            _ => return rest,
        }
        self.paths.push((first.span().start().line, path));
        rest
    }
}

fn tokenize(file: &Path) -> Result<TokenStream> {
    let source =
        std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    source
        .parse()
        .map_err(|error| anyhow!("{}: invalid Rust source: {error}", file.display()))
}

fn is(token: &TokenTree, symbol: char) -> bool {
    matches!(token, Punct(punct) if punct.as_char() == symbol)
}

fn is_item_keyword(token: &TokenTree) -> bool {
    matches!(token, Ident(word) if ITEM_KEYWORDS.iter().any(|keyword| word == keyword))
}

fn is_test_only(attribute: &proc_macro2::Group) -> bool {
    let text = attribute.stream().to_string().replace(' ', "");
    text == "cfg(test)" || text.starts_with("cfg(all(test,")
}

/// Returns the tokens after a leading `::`.
fn strip_separator(tokens: &[TokenTree]) -> Option<&[TokenTree]> {
    match tokens {
        [first, second, rest @ ..] if is(first, ':') && is(second, ':') => Some(rest),
        _ => None,
    }
}

/// Returns the tokens after the first item, statement or field.
fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    // A comma ends a field, but in an item it separates generic parameters.
    let mut is_item = false;
    for (index, token) in tokens.iter().enumerate() {
        is_item |= is_item_keyword(token);
        let is_body = matches!(token, Group(group) if group.delimiter() == Delimiter::Brace);
        if is_body || is(token, ';') || (is(token, ',') && !is_item) {
            return &tokens[index + 1..];
        }
    }
    &[]
}
