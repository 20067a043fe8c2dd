//! Groups the methods of a saga by the messages that they receive, and rejects combinations that
//! cannot work.

use darling::{Error, Result};
use quote::ToTokens;
use syn::Path;

use super::method::{Late, Method, Role};
use super::options::{Correlation, Options};
use crate::listener::arguments::{Listener, Value};

/// The keys that are equal if two attributes receive the same messages.
const IDENTITY_KEYS: [&str; 3] = ["queue", "topic", "selector"];

pub(super) struct Inputs<'a> {
    pub(super) sources: Vec<Input<'a>>,
    pub(super) timeouts: Vec<&'a Method>,
}

/// One destination, which has one listener.
pub(super) struct Input<'a> {
    pub(super) listener: &'a Listener,
    /// Whether the saga's attribute declares the destination.
    pub(super) is_main: bool,
    pub(super) routes: Vec<Route<'a>>,
}

/// The methods that receive one variant of an input's payload, or all of its messages.
pub(super) struct Route<'a> {
    pub(super) variant: Option<&'a Path>,
    pub(super) correlation: &'a Correlation,
    pub(super) methods: Vec<&'a Method>,
}

impl Inputs<'_> {
    /// Returns whether the saga has a single queue, which can carry its timeouts.
    pub(super) fn has_one_queue(&self) -> bool {
        let [only] = self.sources.as_slice() else {
            return false;
        };
        only.is_main
            && only.listener.get("queue").is_some()
            && only.listener.get("selector").is_none()
    }
}

impl Route<'_> {
    /// Returns the method for a variant of `SagaRole`.
    fn method(&self, situation: &str) -> Option<&Method> {
        self.methods
            .iter()
            .copied()
            .find(|method| method.situations().contains(&situation))
    }

    /// Returns whether the payload is decoded before the instance is locked.
    pub(super) fn needs_payload(&self) -> bool {
        self.variant.is_some() || matches!(self.correlation, Correlation::Field(_))
    }
}

pub(super) fn group<'a>(options: &'a Options, methods: &'a [Method]) -> Result<Inputs<'a>> {
    let mut inputs = Inputs {
        sources: Vec::new(),
        timeouts: Vec::new(),
    };
    if let Some(listener) = &options.listener {
        inputs.sources.push(Input {
            listener,
            is_main: true,
            routes: Vec::new(),
        });
    }

    for method in methods {
        if method.role == Role::Timeout {
            inputs.timeouts.push(method);
        } else {
            let position = find_input(&mut inputs.sources, method)?;
            add_to_route(&mut inputs.sources[position].routes, options, method)?;
        }
    }
    check(&inputs)?;
    Ok(inputs)
}

/// Returns the position of the method's input, which is added if it is new.
fn find_input<'a>(inputs: &mut Vec<Input<'a>>, method: &'a Method) -> Result<usize> {
    let Some(listener) = &method.attribute.listener else {
        let text = "missing destination; add `queue = …` to `#[corriere::saga(…)]`, or `queue` or `topic` to this method";
        return inputs
            .iter()
            .position(|input| input.is_main)
            .ok_or_else(|| method.error(text));
    };

    let Some(position) = inputs
        .iter()
        .position(|input| identity(input.listener) == identity(listener))
    else {
        inputs.push(Input {
            listener,
            is_main: false,
            routes: Vec::new(),
        });
        return Ok(inputs.len() - 1);
    };

    if listener.id.is_some()
        || listener
            .settings
            .iter()
            .any(|it| !IDENTITY_KEYS.contains(&it.key.as_str()))
    {
        let text = "methods with the same destination share a listener; move its settings to the first attribute that \
                    names the destination";
        return Err(method.error(text));
    }
    Ok(position)
}

fn identity(listener: &Listener) -> [Option<String>; 3] {
    IDENTITY_KEYS.map(|key| match &listener.get(key)?.value {
        Value::Text(text) => Some(format!("{text:?}")),
        Value::Constant(path) => Some(path.to_token_stream().to_string()),
    })
}

fn add_to_route<'a>(
    routes: &mut Vec<Route<'a>>,
    options: &'a Options,
    method: &'a Method,
) -> Result<()> {
    let variant = method.attribute.variant.as_ref();
    let own_key = method.attribute.correlation.as_ref();
    if routes
        .iter()
        .any(|route| route.variant.is_some() != variant.is_some())
    {
        return Err(method.error(
            "either all methods of a destination name a variant, such as `Event::Paid`, or none does",
        ));
    }

    let name = |variant: Option<&'a Path>| Some(&variant?.segments.last()?.ident);
    let Some(route) = routes
        .iter_mut()
        .find(|route| name(route.variant) == name(variant))
    else {
        let text =
            "the saga has no key; add `key = FIELD` or `header = \"…\"` to `#[corriere::saga(…)]`";
        let correlation = own_key
            .or(options.correlation.as_ref())
            .ok_or_else(|| method.error(text))?;
        routes.push(Route {
            variant,
            correlation,
            methods: vec![method],
        });
        return Ok(());
    };

    if let Some(earlier) = method
        .situations()
        .into_iter()
        .find_map(|situation| route.method(situation))
    {
        return Err(method.error(&format!(
            "`{}` already receives these messages; make the payload an enum, and give each method its own variant, as in \
             `#[on(Event::Paid)]`",
            earlier.name()
        )));
    }

    if own_key.is_some() {
        let first = route.methods[0].name();
        return Err(method.error(&format!(
            "`{first}` receives the same messages; set their key only there"
        )));
    }
    route.methods.push(method);
    Ok(())
}

fn check(inputs: &Inputs<'_>) -> Result<()> {
    let routes = || inputs.sources.iter().flat_map(|input| &input.routes);
    let starts = routes()
        .filter(|route| route.method("Start").is_some())
        .count();
    if starts == 0 {
        return Err(Error::custom(
            "this saga never starts; add a `#[start(queue = …)]` method that returns `Self`",
        ));
    }

    if inputs.sources.iter().any(|input| input.routes.is_empty()) {
        return Err(Error::custom(
            "no method receives from the saga's destination; remove it here or from a method",
        ));
    }

    if inputs.has_one_queue()
        && let Some(timeout) = inputs
            .timeouts
            .iter()
            .find(|method| method.attribute.listener.is_some())
    {
        return Err(timeout.error(
            "this timeout uses the saga's listener; move its settings to `#[corriere::saga(…)]`",
        ));
    }
    routes().try_for_each(|route| check_route(route, starts > 1))
}

fn check_route(route: &Route<'_>, has_several_starts: bool) -> Result<()> {
    if route.needs_payload()
        && let Some(method) = route.methods.iter().find(|method| method.payload.is_none())
    {
        return Err(method.error(if route.variant.is_some() {
            "make the variant's value the first argument after `self`"
        } else {
            "the key is a field of the payload; make the payload the first argument after `self`, or add \
             `header = \"…\"` to this method's attribute"
        }));
    }

    if let (Some(_), Some(late)) = (route.method("Restart"), route.method("Completed")) {
        return Err(late.error("these messages start a completed instance again; remove `after_completion` or `restart_completed`"));
    }
    // The compiler tells the types apart, but a message on the wire does not.
    if let [first, others @ ..] = route.methods.as_slice()
        && route.needs_payload()
        && let Some(other) = others
            .iter()
            .find(|other| payload_name(other) != payload_name(first))
    {
        return Err(other.error(&format!(
            "`{}` receives the same messages as another type; make the payload an enum, and give each method its own \
             variant, as in `#[on(Event::Paid)]`",
            first.name()
        )));
    }

    match (route.method("Start"), route.method("Running")) {
        (None, None) => Err(route.methods[0].error("no method receives these messages while the instance runs; add an `#[on]` method")),
        (Some(start), None) if has_several_starts && !start.attribute.flags.contains(&Late::Ignore) => Err(start.error(
            "another message can start the instance first; take `&mut self` and derive `Default`, or add an `#[on]` \
             method for these messages, or `ignore_late`",
        )),
        _ => Ok(()),
    }
}

fn payload_name(method: &Method) -> String {
    method.payload.to_token_stream().to_string()
}
