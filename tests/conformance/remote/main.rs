//! Runs the same client tests against the embedded broker (`vm:`), Corriere over `tcp:` and a real ActiveMQ.
//!
//! Each scenario takes a [`Peer`], and [`over_each_peer`] generates one test per broker. Where the brokers
//! differ, the scenario branches on the peer and asserts each behaviour.

#![allow(clippy::unwrap_used, reason = "test helpers fail by panicking")]

/// Generates three tests for each listed function: for the embedded broker, for Corriere over TCP and for
/// ActiveMQ.
macro_rules! over_each_peer {
    ($($name:ident,)*) => {
        mod vm {
            $(#[tokio::test]
            async fn $name() {
                let peer = crate::peer::Peer::vm();
                super::$name(&peer).await;
                peer.assert_conserved();
            })*
        }

        mod corriere {
            $(#[tokio::test]
            async fn $name() {
                let peer = crate::peer::Peer::corriere().await;
                super::$name(&peer).await;
            })*
        }

        mod activemq {
            $(#[tokio::test]
            #[ignore = "needs Java and ActiveMQ; run `cargo xtask interop`"]
            async fn $name() {
                let peer = crate::peer::Peer::activemq();
                super::$name(&peer).await;
            })*
        }
    };
}

mod acknowledgement;
mod advisories;
mod async_sends;
mod bodies;
mod broker_crash;
mod browser;
mod close;
mod concurrency;
mod connect;
mod consumer_crash;
mod dead_letters;
mod durable;
mod durable_reconnect;
mod failover;
mod histories;
mod network_failure;
mod peer;
mod prefetch;
mod properties;
mod pull;
mod receive;
mod reconnect;
mod redelivery;
mod redelivery_policy;
mod routing;
mod scheduling;
mod selection;
mod spi;
mod temporary;
mod transactions;
mod type_mismatch;
mod xa;
