//! Describes the arguments of bean constructors and listeners, and selects the bean to inject into
//! each argument.

use super::BeanRequest;

/// An argument of a listener or bean constructor, with the beans it requests.
#[derive(Clone, Copy, Debug)]
pub struct BeanArgument {
    /// The argument name without leading underscores. `None` for a pattern such as
    /// `Payload(order)`.
    pub name: Option<&'static str>,
    /// The name of the bean to inject, if the argument has a `#[bean("name")]` attribute.
    pub bean: Option<&'static str>,
    /// The requested bean types. Empty if the argument needs no beans.
    pub requests: &'static [BeanRequest],
}

impl BeanArgument {
    /// Returns the bean that this argument gets from `candidates`, which are the named beans of the
    /// requested type.
    pub(crate) fn select<'a, T>(
        &self,
        mut candidates: impl Iterator<Item = (&'a str, T)> + Clone,
    ) -> Option<T> {
        if let Some(wanted) = self.bean {
            return candidates
                .find(|(name, _)| *name == wanted)
                .map(|(_, candidate)| candidate);
        }
        match choose(self.name, candidates) {
            Choice::One(candidate) => Some(candidate),
            Choice::None | Choice::Ambiguous(_) => None,
        }
    }
}

/// The result of selecting a bean by type.
pub(super) enum Choice<T> {
    None,
    One(T),
    /// Several beans have the requested type. Contains their names.
    Ambiguous(Vec<String>),
}

/// Selects the bean to inject into an argument. If a candidate has the same name as the argument,
/// that candidate is selected. Otherwise there must be exactly one candidate.
#[inline]
pub(super) fn choose<'a, T>(
    argument: Option<&str>,
    candidates: impl Iterator<Item = (&'a str, T)> + Clone,
) -> Choice<T> {
    let mut last = None;
    let mut count = 0_usize;
    for (name, candidate) in candidates.clone() {
        if argument == Some(name) {
            return Choice::One(candidate);
        }
        last = Some(candidate);
        count += 1;
    }

    match last {
        None => Choice::None,
        Some(only) if count == 1 => Choice::One(only),
        Some(_) => Choice::Ambiguous(candidates.map(|(name, _)| name.to_owned()).collect()),
    }
}
