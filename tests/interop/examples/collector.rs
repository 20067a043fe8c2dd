//! An OTLP collector for the traces that an example exports.

use std::sync::mpsc;

use bytes::Bytes;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::ResourceSpans;
use prost::Message as _;

/// Accepts traces over HTTP until the test's runtime ends.
pub(crate) struct Collector {
    /// The value for `OTEL_EXPORTER_OTLP_ENDPOINT`.
    pub(crate) endpoint: String,
    requests: mpsc::Receiver<ExportTraceServiceRequest>,
}

impl Collector {
    pub(crate) async fn start() -> Self {
        let (sender, requests) = mpsc::channel();
        let collect = move |body: Bytes| async move {
            sender.send(ExportTraceServiceRequest::decode(body).unwrap()).unwrap();
        };
        let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", socket.local_addr().unwrap());
        let router = axum::Router::new().route("/v1/traces", axum::routing::post(collect));
        tokio::spawn(axum::serve(socket, router).into_future());
        Self { endpoint, requests }
    }

    /// Takes the exports that have arrived so far.
    pub(crate) fn exports(&self) -> impl Iterator<Item = ResourceSpans> {
        self.requests.try_iter().flat_map(|request| request.resource_spans)
    }
}
