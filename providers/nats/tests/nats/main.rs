//! Tests the provider against a real NATS server.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod creation;
mod dead_letters;
mod delivery;
mod health;
mod neighbours;
mod permissions;
mod replays;
mod security;
#[allow(
    dead_code,
    unreachable_pub,
    reason = "shared with the workspace's tests"
)]
#[path = "../../../../tests/src/nats.rs"]
mod server;
mod support;
#[allow(unreachable_pub, reason = "shared with the workspace's tests")]
#[path = "../../../../tests/src/target_dir.rs"]
mod target_dir;
mod work_queues;

use corriere_conformance::{Feature, Suite};
use corriere_nats as _;

use crate::server::Nats;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs NATS; run `cargo xtask interop`"]
async fn conformance_suite_passes() {
    let nats = Nats::start(1, "");
    let features = Feature::parse_list(include_str!("../../features.txt")).unwrap();
    Suite::new(&nats.url(), &features)
        .run()
        .await
        .assert_passed();
}
