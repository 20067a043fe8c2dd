//! Compares the items that `corriere` exports with `public_api.txt`, so that a change to them shows
//! in review.

use std::fs;

use super::{path, read};

/// A module of the facade, with the `#[cfg]` attributes that it and its parents have.
#[derive(Clone)]
struct Module {
    path: String,
    conditions: String,
}

/// Returns one line for each item that `source` and its submodules export. The facade consists only
/// of modules and flat `pub use` lists, formatted by rustfmt. Anything else is an error.
fn exports(source: &str, root: Module) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    let mut modules = vec![root];
    let mut conditions = String::new();
    let mut statement = String::new();
    for line in source.lines().map(str::trim) {
        if line.starts_with("#[cfg(") {
            conditions = format!("{conditions} {line}");
            continue;
        }
        if line.is_empty() || line.starts_with("//") || line.starts_with('#') {
            continue;
        }
        if line == "}" {
            modules.pop();
            continue;
        }
        statement.push_str(line);
        let opens_module = line.starts_with("pub mod ") && line.ends_with('{');
        if !opens_module && !line.ends_with(';') {
            continue;
        }

        let parent = modules.last().unwrap().clone();
        let child = |name: &str| Module {
            path: format!("{}::{name}", parent.path),
            conditions: format!("{}{conditions}", parent.conditions),
        };
        let text = statement.trim_end_matches([';', '{', ' ']);
        if let Some(name) = text.strip_prefix("pub mod ") {
            if opens_module {
                modules.push(child(name));
            } else {
                lines.extend(exports(&read(&format!("src/{name}.rs")), child(name))?);
            }
        } else if let Some(tree) = text.strip_prefix("pub use ") {
            for name in names(tree)? {
                let item = child(name);
                lines.push(format!("{}{}", item.path, item.conditions));
            }
        } else if !text.starts_with("mod ") {
            return Err(format!("expected `pub mod` or `pub use`, found `{text}`"));
        }
        conditions.clear();
        statement.clear();
    }
    if !statement.is_empty() {
        return Err(format!(
            "expected `pub mod` or `pub use`, found `{statement}`"
        ));
    }
    Ok(lines)
}

/// Returns the names that `a::b::C` or `a::b::{C, D}` imports.
fn names(tree: &str) -> Result<Vec<&str>, String> {
    let error = || format!("`pub use {tree}` must list each item by its name");
    let (_, list) = tree.rsplit_once("::").ok_or_else(error)?;
    let names: Vec<_> = list
        .trim_matches(['{', '}', ','])
        .split(',')
        .map(str::trim)
        .collect();
    let is_name =
        |name: &&str| *name != "self" && name.chars().all(|c| c.is_alphanumeric() || c == '_');
    let is_flat = tree.matches('{').count() == usize::from(list.starts_with('{'));
    if is_flat && names.iter().all(is_name) {
        Ok(names)
    } else {
        Err(error())
    }
}

fn root() -> Module {
    Module {
        path: "corriere".to_owned(),
        conditions: String::new(),
    }
}

#[test]
fn exported_items_match_the_snapshot() {
    const SNAPSHOT: &str = "tests/framework/docs/public_api.txt";
    let mut actual = exports(&read("src/lib.rs"), root()).unwrap();
    actual.sort();
    if std::env::var("CONFIG_DOCS").is_ok_and(|value| value == "overwrite") {
        fs::write(path(SNAPSHOT), actual.join("\n") + "\n").unwrap();
    }
    let expected: Vec<_> = read(SNAPSHOT).lines().map(str::to_owned).collect();
    let added: Vec<_> = actual
        .iter()
        .filter(|line| !expected.contains(line))
        .collect();
    let removed: Vec<_> = expected
        .iter()
        .filter(|line| !actual.contains(line))
        .collect();
    assert!(
        added.is_empty() && removed.is_empty(),
        "the public API has changed; if that is intended, run this test with CONFIG_DOCS=overwrite\n\
         added: {added:#?}\nremoved: {removed:#?}"
    );
}

/// Each path is a promise. To add one beyond the limit, remove another.
#[test]
fn api_has_at_most_300_paths() {
    let paths = exports(&read("src/lib.rs"), root()).unwrap().len();
    assert!(paths <= 300, "the API has {paths} paths");
}

#[test]
fn every_exported_error_converts_to_the_top_level_error() {
    fn assert_converts<E: Into<corriere::Error>>() {}

    macro_rules! converting {
        ($($module:ident: $($error:ident),*;)*) => {
            [$($({
                assert_converts::<corriere::$module::$error>();
                stringify!($error)
            },)*)*]
        };
    }
    let converting = converting! {
        beans: BeanError;
        config: ConfigError, UnknownDestination;
        core: DestinationError, JmsError, MessageError, MessageIdError, ProviderError, QueueError;
        core: SelectorError, UrlError, UrlOptionError;
        listener: ConcurrencyError;
        listener_container: ContainerError;
        middleware: SendMiddlewareError;
        service: ServiceError;
        sql: SagaError;
        templates: ConversionError, TemplateError;
    };
    // A `ListenerError` would lose its disposition, and the last three are no error types.
    let others = [
        "Error",
        "ListenerError",
        "IntoListenerError",
        "OrListenerError",
        "RecentError",
    ];
    for line in exports(&read("src/lib.rs"), root()).unwrap() {
        let name = line.split(' ').next().unwrap().rsplit("::").next().unwrap();
        assert!(
            !name.ends_with("Error") || converting.contains(&name) || others.contains(&name),
            "{line}"
        );
    }
}

#[test]
fn exports_that_do_not_name_each_item_are_rejected() {
    for source in [
        "pub use corriere_core::*;",
        "pub use corriere_core::{Message, client::*};",
        "pub use corriere_core::{self, Message};",
        "pub use corriere_core as core;",
        "pub use corriere_core;",
        "pub struct Unlisted {}",
    ] {
        assert!(exports(source, root()).is_err(), "{source}");
    }
}
