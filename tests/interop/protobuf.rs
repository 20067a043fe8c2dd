//! Tests requests and replies with Google's Protobuf library for Java.

#![allow(
    clippy::unused_async,
    reason = "a listener without `async` would run on the blocking thread pool"
)]

use corriere::prelude::*;
use corriere_tests::application_helpers::application_builder;

use crate::java::run;
use crate::test_broker::TestBroker;

#[derive(Clone, PartialEq, prost::Message)]
struct Duration {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

impl prost::Name for Duration {
    const NAME: &'static str = "Duration";
    const PACKAGE: &'static str = "google.protobuf";
}

struct Doubler;

#[jms_listener(queue = "doubler")]
impl Doubler {
    #[jms_handler]
    async fn duration(duration: Proto<Duration>) -> Proto<Duration> {
        Proto(Duration {
            seconds: duration.seconds * 2,
            nanos: duration.nanos * 2,
        })
    }

    #[jms_handler]
    async fn text(text: Proto<String>) -> Proto<String> {
        Proto(text.repeat(2))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java and its Protobuf library; run `cargo xtask interop`"]
async fn java_and_rust_exchange_protobuf_requests_and_replies() {
    let broker = TestBroker::start("protobuf", "").await;
    let app = application_builder("")
        .url(broker.url())
        .listeners([Doubler::DEF])
        .start()
        .await
        .unwrap();
    assert_eq!(
        run("ProtobufApp", &[broker.url()]).await.expect_success(),
        "application/x-protobuf google.protobuf.Duration -10000000000 s -42 ns\n\
         application/x-protobuf google.protobuf.Duration 0 s 0 ns\n\
         application/x-protobuf google.protobuf.StringValue true\n"
    );
    app.stop().await;
    broker.stop().await;
}
