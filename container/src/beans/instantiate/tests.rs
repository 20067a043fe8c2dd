use std::collections::HashSet;
use std::future::pending;
use std::pin::pin;
use std::sync::Mutex;
use std::task::{Context, Waker};

use corriere_config::internal::LocationInternals;
use proptest::prelude::*;

use super::*;
use crate::beans::{
    Bean, BeanOwner, BeanRequest, CloseKind, Dependency, InjectionPoint, Node, wire,
};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Bean lifecycle events, in order.
type Log = Arc<Mutex<Vec<String>>>;

/// A test bean that keeps its dependencies alive and writes a log entry when dropped.
struct TrackedBean {
    name: String,
    log: Log,
    _dependencies: ArgumentBeans,
}

impl Drop for TrackedBean {
    fn drop(&mut self) {
        self.log.lock().unwrap().push(format!("drop {}", self.name));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    Succeeds,
    Fails,
    Panics,
    Hangs,
}

fn definition(name: &str, behaviour: Behaviour, log: &Log) -> BeanDefinition {
    let bean_name = name.to_owned();
    let log = Arc::clone(log);
    let constructor: BeanConstructor = Box::new(move |needed| {
        Box::pin(async move {
            log.lock().unwrap().push(format!("make {bean_name}"));
            // Simulate an async constructor.
            tokio::task::yield_now().await;
            match behaviour {
                Behaviour::Succeeds => {}
                Behaviour::Fails => return Err(BeanBuildError::Constructor("no".into())),
                Behaviour::Panics => panic!("oh"),
                Behaviour::Hangs => pending().await,
            }
            let bean = Bean::new(TrackedBean {
                name: bean_name,
                log,
                _dependencies: needed,
            });
            Ok(
                BeanInstance::new(bean.clone()).closed_by(bean, CloseKind::Async, |bean| {
                    Box::pin(async move {
                        bean.log
                            .lock()
                            .unwrap()
                            .push(format!("close {}", bean.name));
                        Ok(())
                    })
                }),
            )
        })
    });
    BeanDefinition {
        name: name.into(),
        location: Location::in_code(format!("beans.{name}")),
        source: Source::Constructor(constructor),
    }
}

/// Wires `count` beans. An edge `(a, b)` means that bean `a` depends on bean `b`. On failure,
/// returns the number of wiring errors.
fn wiring(count: usize, edges: &HashSet<(usize, usize)>) -> Result<Wiring, usize> {
    let dependencies = |from: usize| {
        let to = edges
            .iter()
            .filter(move |edge| edge.0 == from)
            .map(|edge| Dependency {
                injection_point: InjectionPoint::Argument {
                    name: None,
                    number: 1,
                },
                request: BeanRequest::of::<TrackedBean>(),
                name: Some(edge.1.to_string()),
            });
        to.collect()
    };
    let node = |index: usize| Node {
        name: index.to_string().into(),
        owner: BeanOwner::Program {
            name: index.to_string(),
        },
        provided_types: vec![BeanRequest::of::<TrackedBean>()],
        dependencies: dependencies(index),
        is_type_guessed: false,
    };
    let nodes: Vec<_> = (0..count).map(node).collect();
    wire(&nodes, &[]).map_err(|errors| errors.len())
}

fn take_events(log: &Log) -> Vec<String> {
    std::mem::take(&mut *log.lock().unwrap())
}

#[tokio::test]
async fn cancelling_startup_drops_the_created_beans_in_reverse_order() {
    let log = Log::default();
    let behaviours = [
        Behaviour::Succeeds,
        Behaviour::Succeeds,
        Behaviour::Hangs,
        Behaviour::Succeeds,
    ];
    let definitions = behaviours
        .iter()
        .enumerate()
        .map(|(index, behaviour)| definition(&index.to_string(), *behaviour, &log));
    let wiring = wiring(4, &HashSet::from([(1, 0), (2, 1)])).unwrap();
    {
        let mut startup = pin!(instantiate(definitions.collect(), &wiring, CLOSE_TIMEOUT));
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..10 {
            assert!(startup.as_mut().poll(&mut context).is_pending());
        }
        assert_eq!(take_events(&log), ["make 0", "make 1", "make 2"]);
    }
    assert_eq!(
        take_events(&log),
        ["drop 1", "drop 0"],
        "no bean should be closed"
    );
}

#[tokio::test]
async fn failed_startup_reports_each_error_once_and_closes_beans_in_reverse_order() {
    let log = Log::default();
    let behaviours = [
        Behaviour::Succeeds,
        Behaviour::Fails,
        Behaviour::Succeeds,
        Behaviour::Panics,
        Behaviour::Succeeds,
    ];
    let definitions = behaviours
        .iter()
        .enumerate()
        .map(|(index, behaviour)| definition(&index.to_string(), *behaviour, &log));

    // Bean 2 depends on a failing bean, and bean 4 on a working one.
    let wiring = wiring(5, &HashSet::from([(2, 1), (4, 0)])).unwrap();
    let error = instantiate(definitions.collect(), &wiring, CLOSE_TIMEOUT)
        .await
        .unwrap_err();
    let errors: Vec<_> = error.errors().iter().map(ToString::to_string).collect();
    assert_eq!(
        errors,
        [
            "`beans.1`: cannot create bean: no",
            "`beans.3`: cannot create bean: the constructor panicked: oh"
        ]
    );
    assert_eq!(
        take_events(&log),
        [
            "make 0", "make 1", "make 3", "make 4", "close 4", "close 0", "drop 4", "drop 0"
        ]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn beans_are_created_once_in_dependency_order_and_dropped_in_reverse_order(
        count in 1_usize..10,
        edges in prop::collection::hash_set((0_usize..10, 0_usize..10), 0..20),
        failing in prop::collection::hash_set(0_usize..10, 0..3),
    ) {
        let edges: HashSet<_> = edges.into_iter().filter(|(from, to)| *from < count && *to < count).collect();
        // Cycles are covered by the graph tests.
        let Ok(wiring) = wiring(count, &edges) else { return Ok(()) };
        let log = Log::default();
        let behaviour = |index| if failing.contains(&index) { Behaviour::Fails } else { Behaviour::Succeeds };
        let definitions = (0..count).map(|index| definition(&index.to_string(), behaviour(index), &log)).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let beans = runtime.block_on(instantiate(definitions, &wiring, CLOSE_TIMEOUT));
        prop_assert_eq!(beans.is_ok(), (0..count).all(|index| behaviour(index) == Behaviour::Succeeds));
        drop(beans);

        let events = take_events(&log);
        let at = |action: &str, index: usize| {
            let found = events.iter().enumerate().filter(|(_, event)| **event == format!("{action} {index}"));
            found.map(|(position, _)| position).collect::<Vec<_>>()
        };
        for index in 0..count {
            prop_assert!(at("make", index).len() <= 1);
            let is_created = at("make", index).len() == 1 && behaviour(index) == Behaviour::Succeeds;
            prop_assert_eq!(at("drop", index).len(), usize::from(is_created));
            let needed: Vec<_> = edges.iter().filter(|edge| edge.0 == index).map(|edge| edge.1).collect();
            let dependencies_created = needed.iter().all(|needed| !at("drop", *needed).is_empty());
            prop_assert_eq!(at("make", index).len() == 1, dependencies_created, "bean {} must be created exactly when its dependencies are", index);
            for needed in needed.iter().filter(|_| is_created) {
                prop_assert!(at("make", *needed) < at("make", index));
                prop_assert!(at("drop", *needed) > at("drop", index));
            }
        }
    }
}
