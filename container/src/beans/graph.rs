//! Resolves the dependencies between beans and computes the order in which the beans are created.
//!
//! Unknown names, type mismatches and cycles are detected before any constructor runs. An invalid
//! bean is reported once and causes no follow-up errors in its dependents.

use std::any::TypeId;
use std::collections::HashMap;

use corriere_core::nearest::nearest;

use super::argument::{BeanArgument, Choice, choose};
use super::registry::BeanName;
use super::wiring_error::{BeanOwner, InjectionPoint, WiringError, WiringStep};
use super::{BeanRequest, BeanType};

/// A bean in the dependency graph.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) name: BeanName,
    pub(crate) owner: BeanOwner,
    /// The types that the bean can be injected as.
    pub(crate) provided_types: Vec<BeanRequest>,
    pub(crate) dependencies: Vec<Dependency>,
    /// Whether `provided_types` is a guess. If the configured type name is unknown, an error is
    /// reported and the type with the most similar name is used instead.
    pub(crate) is_type_guessed: bool,
}

/// A component, such as a listener, that depends on beans but is not a bean itself.
#[derive(Debug)]
pub(crate) struct Dependent {
    pub(crate) owner: BeanOwner,
    pub(crate) dependencies: Vec<Dependency>,
}

#[derive(Clone, Debug)]
pub(crate) struct Dependency {
    pub(crate) injection_point: InjectionPoint,
    pub(crate) request: BeanRequest,
    /// The name of the requested bean, or `None` to select the bean by type.
    pub(crate) name: Option<String>,
}

impl Dependency {
    pub(crate) fn from_arguments(arguments: &[BeanArgument]) -> Vec<Self> {
        let numbered = arguments.iter().enumerate();
        let dependencies = numbered.flat_map(|(index, argument)| {
            argument.requests.iter().map(move |request| Self {
                injection_point: InjectionPoint::Argument {
                    name: argument.name,
                    number: index + 1,
                },
                request: *request,
                name: argument.bean.map(str::to_owned),
            })
        });
        dependencies.collect()
    }
}

/// The resolved dependency graph. Each bean is identified by its index in the `nodes` passed to
/// `wire`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Wiring {
    /// The bean indices in creation order. Each bean comes after its dependencies, and beans
    /// otherwise keep their original order.
    pub(crate) order: Vec<usize>,
    /// For each bean, the indices of the beans that it depends on.
    pub(crate) dependencies: Vec<Vec<usize>>,
}

/// Resolves the dependencies of all beans and listeners.
pub(crate) fn wire(nodes: &[Node], dependents: &[Dependent]) -> Result<Wiring, Vec<WiringError>> {
    let mut resolver = Resolver::new(nodes);
    resolver.check_names();
    let dependencies: Vec<Vec<_>> = nodes
        .iter()
        .map(|node| resolver.find_all(&node.owner, &node.dependencies))
        .collect();
    let used: Vec<Vec<_>> = dependents
        .iter()
        .map(|dependent| resolver.find_all(&dependent.owner, &dependent.dependencies))
        .collect();

    let Resolver {
        missing,
        mut errors,
        ..
    } = resolver;
    let paths = Paths {
        nodes,
        dependents,
        dependencies: &dependencies,
        used: &used,
    };
    errors.extend(missing.into_iter().map(|(owner, dependency)| {
        let type_name = (dependency.request.type_name)();
        let mut bean_types: Vec<_> = BeanType::all()
            .filter(|bean_type| bean_type.provided_types().contains(&dependency.request))
            .map(|bean_type| bean_type.name)
            .collect();
        bean_types.sort_unstable();
        let path = paths.chain_to(owner, dependency.injection_point.clone());
        let wraps = |provided: &&str| {
            let inner = ["alloc::boxed::Box<", "alloc::sync::Arc<"]
                .iter()
                .find_map(|it| provided.strip_prefix(it));
            inner.and_then(|inner| inner.strip_suffix('>')) == Some(type_name)
        };
        let wrapped = nodes
            .iter()
            .flat_map(|node| &node.provided_types)
            .map(|it| (it.type_name)())
            .find(wraps);
        WiringError::Missing {
            path,
            type_name,
            bean_types,
            wrapped,
        }
    }));
    // One argument can need several beans of the same data source.
    errors.dedup_by_key(|error| error.to_string());

    let mut order = Vec::with_capacity(nodes.len());
    errors.extend(sort(nodes, &dependencies, &mut order));
    let dependencies = dependencies
        .into_iter()
        .map(|found| found.into_iter().flatten().collect())
        .collect();
    if errors.is_empty() {
        Ok(Wiring {
            order,
            dependencies,
        })
    } else {
        Err(errors)
    }
}

struct Resolver<'a> {
    nodes: &'a [Node],
    by_name: HashMap<&'a str, Vec<usize>>,
    by_type: HashMap<TypeId, Vec<usize>>,
    /// Dependencies that no bean satisfies.
    missing: Vec<(&'a BeanOwner, &'a Dependency)>,
    errors: Vec<WiringError>,
}

impl<'a> Resolver<'a> {
    fn new(nodes: &'a [Node]) -> Self {
        let mut by_name = HashMap::<_, Vec<_>>::new();
        let mut by_type = HashMap::<_, Vec<_>>::new();
        for (index, node) in nodes.iter().enumerate() {
            by_name.entry(&*node.name).or_default().push(index);
            for request in &node.provided_types {
                by_type.entry((request.type_id)()).or_default().push(index);
            }
        }
        Self {
            nodes,
            by_name,
            by_type,
            missing: Vec::new(),
            errors: Vec::new(),
        }
    }

    fn check_names(&mut self) {
        for (index, node) in self.nodes.iter().enumerate() {
            let same_name = self.by_name.get(&*node.name).map_or(&[][..], Vec::as_slice);
            if same_name.len() > 1 && same_name.first() == Some(&index) {
                let owners = same_name.iter().filter_map(|index| self.nodes.get(*index));
                self.errors.push(WiringError::DuplicateName {
                    name: node.name.to_string(),
                    owners: owners.map(|node| node.owner.clone()).collect(),
                });
            }
        }
    }

    /// Resolves each dependency to the index of a bean. If a dependency cannot be resolved, records
    /// an error and yields `None` in its place.
    fn find_all(
        &mut self,
        owner: &'a BeanOwner,
        dependencies: &'a [Dependency],
    ) -> Vec<Option<usize>> {
        dependencies
            .iter()
            .map(|dependency| self.find(owner, dependency))
            .collect()
    }

    fn find(&mut self, owner: &'a BeanOwner, dependency: &'a Dependency) -> Option<usize> {
        if let Some(name) = &dependency.name {
            return self.named(owner, dependency, name);
        }

        let candidates = self
            .by_type
            .get(&(dependency.request.type_id)())
            .map_or(&[][..], Vec::as_slice);
        // Duplicate names have already been reported. Do not also report them as ambiguous.
        let mut candidates: Vec<_> = candidates
            .iter()
            .filter_map(|index| self.entry(*index))
            .collect();
        candidates.sort_by_key(|(_, index)| *index);
        candidates.dedup_by_key(|(name, _)| *name);

        match choose(
            dependency.injection_point.argument(),
            candidates.into_iter(),
        ) {
            Choice::One(index) => Some(index),
            Choice::None => {
                self.missing.push((owner, dependency));
                None
            }
            Choice::Ambiguous(names) => {
                self.errors.push(WiringError::Ambiguous {
                    owner: owner.clone(),
                    injection_point: dependency.injection_point.clone(),
                    type_name: (dependency.request.type_name)(),
                    names,
                });
                None
            }
        }
    }

    fn named(&mut self, owner: &BeanOwner, dependency: &Dependency, name: &str) -> Option<usize> {
        let found = self
            .by_name
            .get(name)
            .and_then(|same_name| same_name.first().copied());
        let Some((index, node)) = found.and_then(|index| Some((index, self.nodes.get(index)?)))
        else {
            let matching = self
                .nodes
                .iter()
                .filter(|node| node.provided_types.contains(&dependency.request));
            let mut known: Vec<_> = matching.map(|node| node.name.to_string()).collect();
            known.dedup();
            self.errors.push(WiringError::NoSuchName {
                owner: owner.clone(),
                injection_point: dependency.injection_point.clone(),
                name: name.to_owned(),
                type_name: (dependency.request.type_name)(),
                nearest: nearest(name, &known).cloned(),
                known,
            });
            return None;
        };

        if !node.is_type_guessed && !node.provided_types.contains(&dependency.request) {
            self.errors.push(WiringError::TypeMismatch {
                owner: owner.clone(),
                injection_point: dependency.injection_point.clone(),
                name: name.to_owned(),
                expected: (dependency.request.type_name)(),
                found: node
                    .provided_types
                    .first()
                    .map_or("unknown", |primary| (primary.type_name)()),
            });
            return None;
        }

        Some(index)
    }

    fn entry(&self, index: usize) -> Option<(&'a str, usize)> {
        self.nodes.get(index).map(|node| (&*node.name, index))
    }
}

/// Traces dependency chains for error messages.
struct Paths<'a> {
    nodes: &'a [Node],
    dependents: &'a [Dependent],
    dependencies: &'a [Vec<Option<usize>>],
    used: &'a [Vec<Option<usize>>],
}

impl Paths<'_> {
    /// Returns a dependency chain that ends at `owner`. The chain starts at a listener if any
    /// listener depends on `owner`.
    fn chain_to(&self, owner: &BeanOwner, injection_point: InjectionPoint) -> Vec<WiringStep> {
        let mut path = vec![WiringStep {
            owner: owner.clone(),
            injection_point,
        }];
        let mut last = self.nodes.iter().position(|node| node.owner == *owner);
        let mut seen = Vec::new();

        while let Some(index) = last {
            seen.push(index);
            let dependent = dependents_of(
                self.dependents
                    .iter()
                    .map(|dependent| &dependent.dependencies),
                self.used,
                index,
            )
            .next();
            if let Some((dependent, dependency)) = dependent {
                path.extend(
                    self.dependents
                        .get(dependent)
                        .map(|dependent| step(&dependent.owner, dependency)),
                );
                break;
            }

            let dependents_of = dependents_of(
                self.nodes.iter().map(|node| &node.dependencies),
                self.dependencies,
                index,
            );
            let next = dependents_of
                .filter(|(node, _)| !seen.contains(node))
                .last();
            last = next.map(|(node, _)| node);
            path.extend(next.and_then(|(node, dependency)| {
                Some(step(&self.nodes.get(node)?.owner, dependency))
            }));
        }

        path.reverse();
        path
    }
}

/// Finds the components that depend on the bean with index `bean`. Yields each component's index
/// and the dependency that refers to the bean. `found[i][j]` is the bean that satisfies dependency
/// `j` of component `i`.
fn dependents_of<'a>(
    dependencies: impl Iterator<Item = &'a Vec<Dependency>>,
    found: &'a [Vec<Option<usize>>],
    bean: usize,
) -> impl Iterator<Item = (usize, &'a Dependency)> {
    dependencies
        .zip(found)
        .enumerate()
        .filter_map(move |(index, (dependencies, found))| {
            let mut resolved = dependencies.iter().zip(found);
            resolved
                .find(|(_, found)| **found == Some(bean))
                .map(|(dependency, _)| (index, dependency))
        })
}

fn step(owner: &BeanOwner, dependency: &Dependency) -> WiringStep {
    WiringStep {
        owner: owner.clone(),
        injection_point: dependency.injection_point.clone(),
    }
}

/// The depth-first search state of a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Visit {
    Unseen,
    /// The node's dependencies are being visited.
    InProgress,
    Done,
}

/// Sorts the beans topologically and returns a cycle error for each back edge.
///
/// Uses an explicit stack, because a long dependency chain could overflow the call stack.
fn sort(
    nodes: &[Node],
    dependencies: &[Vec<Option<usize>>],
    order: &mut Vec<usize>,
) -> Vec<WiringError> {
    let mut cycles = Vec::new();
    let mut visits = vec![Visit::Unseen; nodes.len()];
    let mut stack: Vec<(usize, usize)> = Vec::new();

    for root in 0..nodes.len() {
        if visits.get(root) == Some(&Visit::Unseen) {
            stack.push((root, 0));
        }
        while let Some((node, next)) = stack.last_mut() {
            let node = *node;
            let target = dependencies
                .get(node)
                .and_then(|dependencies| dependencies.get(*next))
                .copied();
            *next += 1;

            let state = target
                .flatten()
                .and_then(|target| visits.get(target).copied());
            match (target, state) {
                (Some(Some(target)), Some(Visit::Unseen)) => {
                    visits[node] = Visit::InProgress;
                    stack.push((target, 0));
                }
                (Some(Some(target)), _) if target == node => {
                    cycles.push(cycle(nodes, dependencies, &[node]));
                }
                (Some(Some(target)), Some(Visit::InProgress)) => {
                    let open: Vec<_> = stack.iter().map(|(node, _)| *node).collect();
                    let start = open
                        .iter()
                        .position(|open| *open == target)
                        .unwrap_or_default();
                    cycles.push(cycle(
                        nodes,
                        dependencies,
                        open.get(start..).unwrap_or_default(),
                    ));
                }
                (Some(_), _) => {}
                (None, _) => {
                    visits[node] = Visit::Done;
                    order.push(node);
                    stack.pop();
                }
            }
        }
    }

    cycles
}

/// Builds the error for a dependency cycle. `beans` lists the members of the cycle in order: each
/// bean depends on the next.
fn cycle(nodes: &[Node], dependencies: &[Vec<Option<usize>>], beans: &[usize]) -> WiringError {
    let following = beans.iter().skip(1).chain(beans.first());
    let steps = beans.iter().zip(following).filter_map(|(bean, next)| {
        let position = dependencies
            .get(*bean)?
            .iter()
            .position(|target| *target == Some(*next))?;
        let node = nodes.get(*bean)?;
        Some(step(&node.owner, node.dependencies.get(position)?))
    });
    WiringError::Cycle {
        path: steps.collect(),
    }
}

#[cfg(test)]
mod tests;
