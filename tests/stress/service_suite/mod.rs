//! Runs one service as up to three processes on each broker, and checks what the guide promises to
//! it.
//!
//! A [`scenario`] is fixed, or drawn from a seed. A [`run`] performs its steps on the processes of
//! the [`service`], and all of them append to one [`history`]. The [`checker`] finds the broken
//! rules in it, and [`promises`] says which of those are excused. `tests/README.md` explains how to
//! select a scenario.

mod checker;
mod client;
mod deployment;
mod history;
mod network;
mod process;
mod promises;
mod run;
mod scenario;
mod seeds;
mod service;
mod suite;

/// The fixed scenarios that CI has time for.
mod short {
    use super::{deployment, suite};

    macro_rules! tests {
        ($($name:ident),*) => {$(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs the broker and PostgreSQL; run `cargo xtask interop`"]
            async fn $name() {
                suite::run_short(&mut deployment::$name()).await;
            }
        )*};
    }

    tests!(activemq, corriere, kafka, nats, postgres, rabbitmq);
}

/// All fixed scenarios and ten seeds, also on the deployments that are slow to set up.
mod long {
    use super::{deployment, suite};

    macro_rules! tests {
        ($($name:ident),*) => {$(
            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "needs the broker and PostgreSQL; run `cargo xtask release-check service`"]
            async fn $name() {
                suite::run_long(&mut deployment::$name()).await;
            }
        )*};
    }

    tests!(activemq, corriere, kafka, nats, postgres, rabbitmq);
    tests!(
        artemis,
        native_quorum_queues,
        pgbouncer,
        promoted_replica,
        three_kafka_nodes,
        three_nats_nodes
    );
}
