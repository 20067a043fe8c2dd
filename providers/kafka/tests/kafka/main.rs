//! Tests the provider against one Kafka node, which all tests share.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

mod acls;
mod connections;
mod creation;
mod deployments;
mod holds;
mod identity_provider;
mod native;
mod neighbours;
mod oauth;
mod partitions;
mod permissions;
mod sends;
mod streams;
mod support;

use corriere_conformance::{Feature, Suite};
use corriere_kafka as _;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kafka; run `cargo xtask interop`"]
async fn provider_passes_the_conformance_suite() {
    let features = Feature::parse_list(include_str!("../../features.txt")).unwrap();
    Suite::new(&support::url(""), &features)
        .run()
        .await
        .assert_passed();
}
