//! Reads a [callgrind profile](https://valgrind.org/docs/manual/cl-format.html), and assigns its
//! costs to layers.

use std::collections::HashMap;

use anyhow::{Context, Result, ensure};

pub(super) const JSON: &str = "JSON conversion";
pub(super) const VERIFICATION: &str = "payloads and verification";
/// The layer of the code that no other layer has called.
const RUNTIME: &str = "tokio and the rest";

/// The start of a function's path, and the function's layer. The first match counts. Any other
/// function, such as `malloc` or a method of `Message`, belongs to the layer of its caller.
const LAYERS: &[(&str, &str)] = &[
    ("serde_json::", JSON),
    ("corriere_templates::converter::", JSON),
    // The derived implementations of serde's traits.
    ("corriere_bench::driver::payload::_::", JSON),
    ("corriere_bench::driver::order::_::", JSON),
    ("corriere_bench::driver::order::", VERIFICATION),
    ("corriere_bench::driver::payload::", VERIFICATION),
    ("corriere_bench::driver::meter::", VERIFICATION),
    ("corriere_bench::driver::summarize", VERIFICATION),
    ("corriere_bench::", "application"),
    ("corriere_templates::", "template"),
    ("corriere_container::", "listener container"),
    ("corriere_core::client::", "session"),
    ("corriere_core::failover::", "failover"),
    ("corriere_activemq::codec::", "OpenWire codec"),
    ("corriere_activemq::", "OpenWire connection"),
    ("corriere_broker_openwire::", "OpenWire connection"),
    ("corriere_broker_net::", "network"),
    ("corriere_socket::", "network"),
    ("corriere_broker::machine::", "state machine"),
    ("corriere_broker::", "broker runtime"),
];
const ALLOCATORS: &[&str] = &["malloc", "calloc", "realloc", "posix_memalign"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cost {
    pub(super) instructions: f64,
    /// The number of allocations and reallocations.
    pub(super) allocations: f64,
}

/// The cost of each layer.
pub(super) type Profile = HashMap<&'static str, Cost>;

/// A function in the context of its callers.
#[derive(Clone, Copy, Debug, Default)]
struct Function {
    layer: &'static str,
    is_allocator: bool,
}

impl Function {
    /// `stack` is the function's name followed by those of its callers, separated by apostrophes.
    fn new(stack: &str) -> Self {
        let name = stack.split('\'').next().unwrap_or_default();
        Self {
            layer: stack.split('\'').find_map(layer_of).unwrap_or(RUNTIME),
            is_allocator: ALLOCATORS.contains(&name),
        }
    }
}

fn layer_of(name: &str) -> Option<&'static str> {
    // The name of a trait's method is `<Type as Trait>::method`.
    let path = name
        .trim_start_matches(['<', '&'])
        .trim_start_matches("mut ");
    LAYERS
        .iter()
        .find(|(prefix, _)| path.starts_with(prefix))
        .map(|(_, layer)| *layer)
}

/// Parses a profile that was recorded with `--separate-callers` and `--compress-pos=no`. Fails if
/// the layers do not add up to the profile's own total.
pub(super) fn parse(text: &str) -> Result<Profile> {
    let (mut profile, mut functions) = (Profile::new(), HashMap::new());
    let (mut current, mut callee) = (Function::default(), Function::default());
    let mut total = None;
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        if let Some(reference) = line.strip_prefix("fn=") {
            current = resolve(&mut functions, reference)?;
        } else if let Some(reference) = line.strip_prefix("cfn=") {
            callee = resolve(&mut functions, reference)?;
        } else if let Some(calls) = line.strip_prefix("calls=") {
            if callee.is_allocator && !current.is_allocator {
                profile.entry(current.layer).or_default().allocations += number(calls, 0)?;
            }
            // The next line has the cost of these calls, which the callee's own lines repeat.
            lines.next();
        } else if line.starts_with(|first: char| first.is_ascii_digit()) {
            profile.entry(current.layer).or_default().instructions += number(line, 1)?;
        } else if line.starts_with("totals:") {
            total = Some(number(line, 1)?);
        }
    }

    let total = total.context("the profile is incomplete")?;
    let sum: f64 = profile.values().map(|cost| cost.instructions).sum();
    ensure!(
        sum == total,
        "the layers have {sum} instructions, but the profile has {total}"
    );
    Ok(profile)
}

/// Resolves a reference to a function. The first one is `(id) name`, and later ones are only
/// `(id)`.
fn resolve<'a>(functions: &mut HashMap<&'a str, Function>, reference: &'a str) -> Result<Function> {
    match reference.split_once(' ') {
        Some((id, stack)) => Ok(*functions.entry(id).or_insert_with(|| Function::new(stack))),
        None => functions
            .get(reference)
            .copied()
            .with_context(|| format!("unknown function {reference}")),
    }
}

/// Parses the word of `line` at `index`. The format allows trailing zeros to be omitted.
fn number(line: &str, index: usize) -> Result<f64> {
    let word = line.split_ascii_whitespace().nth(index).unwrap_or("0");
    word.parse()
        .with_context(|| format!("invalid number in `{line}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROFILE: &str = "\
fn=(1) <&mut serde_json::Reader as Read>::read'corriere_container::run
0 10
cfn=(2) realloc'<&mut serde_json::Reader as Read>::read'corriere_container::run
calls=2 3281
0 50

fn=(2)
3281 20
cfn=(3) malloc'realloc'<&mut serde_json::Reader as Read>::read
calls=1 3300
3282 30

fn=(3)
3300 30

fn=(4) tokio::park'start_thread
0 7

totals: 67
";

    #[test]
    fn library_code_counts_once_for_the_nearest_calling_layer() {
        let expected = Profile::from([
            (
                JSON,
                Cost {
                    instructions: 60.0,
                    allocations: 2.0,
                },
            ),
            (
                RUNTIME,
                Cost {
                    instructions: 7.0,
                    allocations: 0.0,
                },
            ),
        ]);
        assert_eq!(parse(PROFILE).unwrap(), expected);
    }

    #[test]
    fn profile_that_does_not_add_up_is_rejected() {
        let error = parse(&PROFILE.replace("0 7\n", "")).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the layers have 60 instructions, but the profile has 67"
        );
    }
}
