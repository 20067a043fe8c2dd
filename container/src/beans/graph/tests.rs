use std::collections::HashSet;

use corriere_config::internal::LocationInternals;
use corriere_core::ConnectionFactory;
use corriere_templates::{JmsTemplate, MessageConverter};
use proptest::prelude::*;

use super::*;
use crate::config::Location;

// Dummy bean types.
struct Pool;
struct Repository;
struct Mailer;

fn node<T: 'static>(name: &str, dependencies: Vec<Dependency>) -> Node {
    Node {
        name: name.into(),
        owner: BeanOwner::Configuration(Location::in_code(format!("beans.{name}"))),
        provided_types: vec![BeanRequest::of::<T>()],
        dependencies,
        is_type_guessed: false,
    }
}

fn listener(id: &str, dependencies: Vec<Dependency>) -> Dependent {
    Dependent {
        owner: BeanOwner::Listener { id: id.to_owned() },
        dependencies,
    }
}

/// Creates a dependency that is resolved by type.
fn argument<T: ?Sized + 'static>(name: &'static str) -> Dependency {
    let injection_point = InjectionPoint::Argument {
        name: Some(name),
        number: 1,
    };
    Dependency {
        injection_point,
        request: BeanRequest::of::<T>(),
        name: None,
    }
}

/// Creates a dependency that is resolved by bean name.
fn named<T: 'static>(argument_name: &'static str, bean: &str) -> Dependency {
    Dependency {
        name: Some(bean.to_owned()),
        ..argument::<T>(argument_name)
    }
}

fn order(nodes: &[Node], dependents: &[Dependent]) -> Vec<String> {
    let wiring = wire(nodes, dependents).unwrap_or_else(|errors| panic!("{errors:?}"));
    wiring
        .order
        .iter()
        .map(|index| nodes[*index].name.to_string())
        .collect()
}

fn wiring_errors(nodes: &[Node], dependents: &[Dependent]) -> Vec<String> {
    let errors = wire(nodes, dependents).unwrap_err();
    let module = concat!(module_path!(), "::");
    errors
        .iter()
        .map(|error| error.to_string().replace(module, ""))
        .collect()
}

#[test]
fn topological_sort_of_beans_is_stable() {
    let nodes = [
        node::<u8>("zebra", vec![]),
        node::<Mailer>("mailer", vec![argument::<Repository>("orders")]),
        node::<Repository>("repository", vec![argument::<Pool>("pool")]),
        node::<u16>("apple", vec![]),
        node::<Pool>("pool", vec![]),
    ];
    assert_eq!(
        order(&nodes, &[]),
        ["zebra", "pool", "repository", "mailer", "apple"]
    );
}

#[test]
fn ambiguous_dependency_is_resolved_by_argument_name_or_explicit_bean_name() {
    for (dependency, expected) in [
        (argument::<Pool>("second"), 1),
        (named::<Pool>("second", "first"), 0),
    ] {
        let nodes = [
            node::<Pool>("first", vec![]),
            node::<Pool>("second", vec![]),
            node::<Repository>("repository", vec![dependency]),
        ];
        assert_eq!(wire(&nodes, &[]).unwrap().dependencies[2], [expected]);
    }
}

#[test]
fn bean_can_be_injected_as_any_of_the_types_it_provides() {
    let mut both = node::<Pool>("both", vec![]);
    both.provided_types.push(BeanRequest::of::<Mailer>());
    let nodes = [
        node::<u8>(
            "user",
            vec![argument::<Mailer>("mailer"), argument::<Pool>("pool")],
        ),
        both,
    ];
    assert_eq!(
        wire(&nodes, &[]).unwrap(),
        Wiring {
            order: vec![1, 0],
            dependencies: vec![vec![1, 1], vec![]]
        }
    );
}

/// A test case: its description, the beans, the listeners and the expected error messages.
type Case = (&'static str, Vec<Node>, Vec<Dependent>, Vec<&'static str>);

#[test]
fn wiring_errors_include_location_and_hint() {
    let pool = || node::<Pool>("pool", vec![]);
    let user = |dependency| node::<Repository>("user", vec![dependency]);
    let unnamed = Dependency {
        injection_point: InjectionPoint::Argument {
            name: None,
            number: 3,
        },
        ..argument::<Pool>("")
    };
    let duplicate = |owner| Node {
        owner,
        ..node::<u8>("pool", vec![])
    };
    let name = || "pool".to_owned();
    let cases: Vec<Case> = vec![
        (
            "a cycle",
            vec![
                node::<Pool>("a", vec![argument::<Repository>("b")]),
                node::<Repository>("b", vec![argument::<Mailer>("by_mail")]),
                node::<Mailer>("c", vec![argument::<Pool>("a")]),
            ],
            vec![],
            vec![
                "dependency cycle: `beans.a` needs `beans.b` for argument `b`, which needs `beans.c` \
                 for argument `by_mail`, which needs `beans.a` for argument `a`",
            ],
        ),
        (
            "self-dependency",
            vec![node::<Pool>("a", vec![argument::<Pool>("pool")])],
            vec![],
            vec!["dependency cycle: `beans.a` needs `beans.a` for argument `pool`"],
        ),
        (
            "ambiguous type",
            vec![
                node::<Pool>("one", vec![]),
                node::<Pool>("two", vec![]),
                user(argument::<Pool>("pool")),
            ],
            vec![listener("on_order", vec![unnamed.clone()])],
            vec![
                "`beans.user`: argument `pool` matches 2 beans of type `Pool`: `one`, `two`; name \
                 the argument after one of them, or add `#[bean(\"one\")]`",
                "listener `on_order`: argument 3 matches 2 beans of type `Pool`: `one`, `two`; name \
                 the argument after one of them, or add `#[bean(\"one\")]`",
            ],
        ),
        (
            "missing bean",
            vec![user(argument::<Pool>("pool"))],
            vec![],
            vec![
                "`beans.user` needs a bean of type `Pool` for argument `pool`, but none is defined; \
                 register one with `.bean(value)`, or add `#[corriere::bean(type = \"…\")]` to its \
                 constructor",
            ],
        ),
        (
            "missing transitive dependency",
            vec![
                user(argument::<Graph>("graph")),
                node::<Mailer>("mailer", vec![argument::<Repository>("orders")]),
            ],
            vec![
                listener("on_email", vec![argument::<Mailer>("mailer")]),
                listener("on_order", vec![argument::<Mailer>("mailer")]),
            ],
            vec![
                "listener `on_email` needs `beans.mailer` for argument `mailer`, which needs \
                 `beans.user` for argument `orders`, which needs a bean of type `Graph` for argument \
                 `graph`, but none is defined; add `[beans.NAME]` with `type = \
                 \"graph_of_the_tests\"`",
            ],
        ),
        (
            "missing template, connection factory and converter",
            vec![],
            vec![listener(
                "on_order",
                vec![
                    argument::<JmsTemplate>("emails"),
                    argument::<ConnectionFactory>("factory"),
                    argument::<dyn MessageConverter>("converter"),
                ],
            )],
            vec![
                "listener `on_order` needs a bean of type \
                 `corriere_templates::template::JmsTemplate` for argument `emails`, but none is \
                 defined; add `[templates.NAME]`",
                "listener `on_order` needs a bean of type \
                 `corriere_core::client::factory::ConnectionFactory` for argument `factory`, but \
                 none is defined; add `[connection_factories.NAME]` with its `url`",
                "listener `on_order` needs a bean of type `dyn \
                 corriere_templates::converter::MessageConverter` for argument `converter`, but none \
                 is defined; add `[message_converters.NAME]` with its `type`",
            ],
        ),
        (
            "unknown name",
            vec![
                pool(),
                node::<Pool>("other", vec![]),
                user(named::<Pool>("store", "poll")),
            ],
            vec![],
            vec![
                "`beans.user`: argument `store` refers to unknown bean `poll` (did you mean \
                 `pool`?); beans of type `Pool` available: `pool`, `other`",
            ],
        ),
        (
            "type mismatch",
            vec![pool(), user(named::<Mailer>("mailer", "pool"))],
            vec![],
            vec![
                "`beans.user`: argument `mailer` refers to bean `pool` of type `Pool`, expected \
                 `Mailer`",
            ],
        ),
        (
            "duplicate name",
            vec![
                pool(),
                duplicate(BeanOwner::Program { name: name() }),
                duplicate(BeanOwner::Configuration(Location::in_code(
                    "templates.pool",
                ))),
            ],
            vec![listener("on_order", vec![argument::<u8>("other")])],
            vec![
                "3 beans are named `pool`: `beans.pool` and `pool` (registered in code) and \
                 `templates.pool`; rename one of them",
            ],
        ),
        (
            "duplicate default name",
            vec![
                pool(),
                duplicate(BeanOwner::NamedAfterType { name: name() }),
            ],
            vec![],
            vec![
                "2 beans are named `pool`: `beans.pool` and `pool` (registered in code, named after \
                 its type); rename one of them (in code, use `.named_bean(\"…\", value)`)",
            ],
        ),
        (
            "multiple errors",
            vec![
                node::<Pool>("a", vec![argument::<Pool>("a"), argument::<u8>("number")]),
                node::<Repository>("a", vec![]),
            ],
            vec![listener("on_order", vec![named::<Mailer>("mailer", "a")])],
            vec![
                "2 beans are named `a`: `beans.a` and `beans.a`; rename one of them",
                "listener `on_order`: argument `mailer` refers to bean `a` of type `Pool`, expected \
                 `Mailer`",
                "`beans.a` needs a bean of type `u8` for argument `number`, but none is defined; \
                 register one with `.bean(value)`, or add `#[corriere::bean(type = \"…\")]` to its \
                 constructor",
                "dependency cycle: `beans.a` needs `beans.a` for argument `a`",
            ],
        ),
    ];
    for (case, nodes, dependents, expected) in cases {
        assert_eq!(wiring_errors(&nodes, &dependents), expected, "{case}");
    }
}

struct Graph;

inventory::submit! {
    BeanType {
        name: "graph_of_the_tests",
        bean: BeanRequest::of::<Graph>(),
        interfaces: &[],
        arguments: &[],
        prepare: |settings| settings.ensure_empty().map(|()| unreachable!("this bean is never created")),
    }
}

#[test]
fn misspelled_bean_type_causes_no_cascading_errors_in_dependent_beans() {
    let guess = |name, provided_types| Node {
        provided_types,
        is_type_guessed: true,
        ..node::<u8>(name, vec![])
    };
    let nodes = [
        guess("pool", vec![BeanRequest::of::<Pool>()]),
        guess("anything", vec![]),
        node::<Repository>(
            "user",
            vec![
                argument::<Pool>("pool"),
                named::<Mailer>("mailer", "anything"),
            ],
        ),
    ];
    assert_eq!(order(&nodes, &[]), ["pool", "anything", "user"]);
}

#[test]
fn long_dependency_chain_does_not_overflow_the_stack() {
    const LENGTH: usize = 100_000;
    let name = |index: usize| format!("bean{index}");
    let chain = |last: Vec<Dependency>| -> Vec<Node> {
        let dependencies = |index| match index + 1 {
            LENGTH => last.clone(),
            next => vec![named::<Pool>("next", &name(next))],
        };
        (0..LENGTH)
            .map(|index| node::<Pool>(&name(index), dependencies(index)))
            .collect()
    };
    assert_eq!(wire(&chain(vec![]), &[]).unwrap().order[0], LENGTH - 1);
    let errors = wire(&chain(vec![named::<Pool>("first", "bean0")]), &[]).unwrap_err();
    assert!(matches!(&errors[..], [WiringError::Cycle { path }] if path.len() == LENGTH));
}

/// Returns whether the graph has no cycles. Uses Kahn's algorithm, so that the result is
/// independent of the depth-first search under test.
fn is_acyclic(count: usize, edges: &HashSet<(usize, usize)>) -> bool {
    let mut left: HashSet<usize> = (0..count).collect();
    loop {
        let has_dependencies = |node: &usize| {
            edges
                .iter()
                .any(|(from, to)| from == node && left.contains(to))
        };
        let free: Vec<usize> = left
            .iter()
            .copied()
            .filter(|node| !has_dependencies(node))
            .collect();
        if free.is_empty() {
            return left.is_empty();
        }
        left.retain(|node| !free.contains(node));
    }
}

/// Returns the index of each bean on the path of a cycle error.
fn numbers(path: &[WiringStep]) -> Vec<usize> {
    let number = |step: &WiringStep| match &step.owner {
        BeanOwner::Configuration(location) => location
            .key()
            .trim_start_matches("beans.n")
            .parse()
            .unwrap(),
        other => panic!("unexpected {other} in a cycle"),
    };
    path.iter().map(number).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn sorting_a_random_graph_either_succeeds_or_reports_every_cycle(
        count in 1_usize..12,
        edges in prop::collection::hash_set((0_usize..12, 0_usize..12), 0..24),
    ) {
        let edges: HashSet<_> = edges.into_iter().filter(|(from, to)| *from < count && *to < count).collect();
        let dependencies = |from| {
            let mut to: Vec<_> = edges.iter().filter(|edge| edge.0 == from).map(|edge| edge.1).collect();
            to.sort_unstable();
            to.into_iter().map(|to| named::<Pool>("next", &format!("n{to}"))).collect()
        };
        let nodes: Vec<_> = (0..count).map(|from| node::<Pool>(&format!("n{from}"), dependencies(from))).collect();
        match wire(&nodes, &[]) {
            Ok(wiring) => {
                prop_assert!(is_acyclic(count, &edges));
                let position = |node| wiring.order.iter().position(|ordered| *ordered == node).unwrap();
                for (from, to) in &edges {
                    prop_assert!(position(*to) < position(*from));
                }
                prop_assert_eq!(wiring.order.len(), count);
            }
            Err(errors) => {
                let mut rest = edges.clone();
                for error in &errors {
                    let WiringError::Cycle { path } = error else { panic!("{error}") };
                    let path = numbers(path);
                    for (index, from) in path.iter().enumerate() {
                        prop_assert!(edges.contains(&(*from, path[(index + 1) % path.len()])), "{error}");
                    }
                    rest.remove(&(path[path.len() - 1], path[0]));
                }
                prop_assert!(!errors.is_empty() && !is_acyclic(count, &edges));
                // Removing the closing edge of each reported cycle must leave an acyclic graph.
                prop_assert!(is_acyclic(count, &rest));
            }
        }
    }
}

#[test]
fn unresolved_dependency_does_not_make_a_cycle_error_name_the_wrong_argument() {
    let nodes = [node::<Pool>(
        "a",
        vec![argument::<Mailer>("missing"), argument::<Pool>("pool")],
    )];
    let errors = wiring_errors(&nodes, &[]);
    assert_eq!(
        errors[1..],
        ["dependency cycle: `beans.a` needs `beans.a` for argument `pool`"]
    );
}
