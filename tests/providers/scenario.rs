//! Runs each scenario on every broker, and generates the user guide's capability table from the
//! scenarios.

use corriere_core::panic::catch_panic;

use crate::peer::{Kind, Peer};

/// Generates one test per broker for each listed function. A name can be followed by these clauses:
///
/// - `as "Area: capability"` adds a row to the capability table.
/// - `except RabbitMq "text"` states that a broker lacks the capability. The scenario still runs on
///   that broker, and must fail with a message that contains the text. Both "Yes" and "No" in the
///   table are therefore tested.
macro_rules! over_each_peer {
    ($($name:ident $(as $capability:literal)? $(except $kind:ident $failure:literal)*,)*) => {
        $(inventory::submit! {
            crate::scenario::Scenario {
                id: (file!(), stringify!($name)),
                capability: concat!("" $(, $capability)?),
                exceptions: &[$((crate::peer::Kind::$kind, $failure)),*],
            }
        })*

        mod vm {
            $(#[tokio::test]
            async fn $name() {
                let peer = crate::peer::Peer::vm();
                crate::scenario::run((file!(), stringify!($name)), &peer, super::$name).await;
                peer.assert_conserved();
            })*
        }

        mod corriere {
            $(#[tokio::test]
            async fn $name() {
                let peer = crate::peer::Peer::corriere().await;
                crate::scenario::run((file!(), stringify!($name)), &peer, super::$name).await;
            })*
        }

        mod activemq {
            $(#[tokio::test]
            #[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
            async fn $name() {
                let peer = crate::peer::Peer::activemq();
                crate::scenario::run((file!(), stringify!($name)), &peer, super::$name).await;
            })*
        }

        mod rabbitmq {
            $(#[tokio::test]
            #[ignore = "needs RabbitMQ; run `cargo xtask interop`"]
            async fn $name() {
                let peer = crate::peer::Peer::rabbitmq();
                crate::scenario::run((file!(), stringify!($name)), &peer, super::$name).await;
            })*
        }

        mod postgres {
            $(#[tokio::test]
            #[ignore = "needs PostgreSQL; run `cargo xtask interop`"]
            async fn $name() {
                let peer = crate::peer::Peer::postgres();
                crate::scenario::run((file!(), stringify!($name)), &peer, super::$name).await;
            })*
        }
    };
}

pub(crate) struct Scenario {
    /// The source file and the name of the function that implements the scenario.
    pub(crate) id: (&'static str, &'static str),
    /// The title of the scenario's row in the capability table, or an empty string if it has no
    /// row.
    pub(crate) capability: &'static str,
    /// The brokers on which the scenario must fail, each with a substring of the expected failure
    /// message.
    pub(crate) exceptions: &'static [(Kind, &'static str)],
}

inventory::collect!(Scenario);

impl Scenario {
    fn expected_failure(&self, kind: Kind) -> Option<&'static str> {
        self.exceptions
            .iter()
            .find(|(exception, _)| *exception == kind)
            .map(|(_, failure)| *failure)
    }
}

pub(crate) async fn run(id: (&str, &str), peer: &Peer, steps: impl AsyncFnOnce(&Peer)) {
    let scenario = inventory::iter::<Scenario>()
        .find(|scenario| scenario.id == id)
        .unwrap();
    let steps: std::pin::Pin<Box<dyn Future<Output = ()>>> = Box::pin(steps(peer));
    let Some(expected) = scenario.expected_failure(peer.kind) else {
        return steps.await;
    };
    let failure = catch_panic(|| steps)
        .await
        .expect_err("the scenario passed, so remove its `except` clause");
    assert!(
        failure.contains(expected),
        "expected a failure that contains `{expected}`: {failure}"
    );
}

#[test]
fn capability_table_in_the_guide_is_up_to_date() {
    let row = |scenario: &Scenario| {
        let cells = [
            Kind::Vm,
            Kind::Corriere,
            Kind::ActiveMq,
            Kind::RabbitMq,
            Kind::Postgres,
        ]
        .map(|kind| {
            if scenario.expected_failure(kind).is_some() {
                "**No**"
            } else {
                "Yes"
            }
        });
        format!("| {} | {} |", scenario.capability, cells.join(" | "))
    };
    let mut rows: Vec<_> = inventory::iter::<Scenario>()
        .filter(|it| !it.capability.is_empty())
        .map(row)
        .collect();
    rows.sort();
    check_table(
        &[
            "Embedded",
            "Corriere over TCP",
            "ActiveMQ",
            "RabbitMQ",
            "PostgreSQL",
        ],
        &rows,
    );
}

/// Compares `rows` with the guide's table for `brokers`, or replaces its rows if `CONFIG_DOCS` is
/// `overwrite`.
pub(crate) fn check_table(brokers: &[&str], rows: &[String]) {
    const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guide/providers.md");
    // Two tests rewrite the file.
    static FILE: std::sync::Mutex<()> = std::sync::Mutex::new(());
    let _guard = FILE.lock();
    let header = format!(
        "| Capability | {} |\n| --- |{}\n",
        brokers.join(" | "),
        " --- |".repeat(brokers.len())
    );
    let guide = std::fs::read_to_string(PATH).unwrap();
    let (before, rest) = guide.split_once(&header).unwrap();
    let (table, after) = rest.split_once("\n\n").unwrap();
    if std::env::var("CONFIG_DOCS").is_ok_and(|value| value == "overwrite") {
        std::fs::write(
            PATH,
            format!("{before}{header}{}\n\n{after}", rows.join("\n")),
        )
        .unwrap();
    } else {
        assert_eq!(
            table.lines().collect::<Vec<_>>(),
            rows,
            "run this test with CONFIG_DOCS=overwrite"
        );
    }
}
