//! An OTLP collector for the traces that an example exports.

use std::sync::mpsc;

use bytes::Bytes;
use corriere_broker_net::tls::ServerTls;
use corriere_tests::certificates::Certificates;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::trace::v1::ResourceSpans;
use prost::Message as _;
use tokio::net::{TcpListener, TcpStream};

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
            sender
                .send(ExportTraceServiceRequest::decode(body).unwrap())
                .unwrap();
        };
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", socket.local_addr().unwrap());
        let router = axum::Router::new().route("/v1/traces", axum::routing::post(collect));
        tokio::spawn(axum::serve(socket, router).into_future());
        Self { endpoint, requests }
    }

    /// Starts a collector behind a TLS proxy that requires a client certificate.
    pub(crate) async fn start_with_tls(certificates: &Certificates) -> Self {
        let Self { endpoint, requests } = Self::start().await;
        let target = endpoint.replace("http://", "");
        let (identity, ca) = (certificates.path("valid"), certificates.path("ca"));
        let tls =
            ServerTls::load(identity.clone().into(), identity.into(), Some(ca.into())).unwrap();
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("https://{}", proxy.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((socket, _)) = proxy.accept().await {
                let Ok(mut client) = tls.accept(socket, true).await else {
                    continue;
                };
                let mut collector = TcpStream::connect(&target).await.unwrap();
                tokio::spawn(async move {
                    tokio::io::copy_bidirectional(&mut client, &mut collector).await
                });
            }
        });
        Self { endpoint, requests }
    }

    /// Takes the exports that have arrived so far.
    pub(crate) fn exports(&self) -> impl Iterator<Item = ResourceSpans> {
        self.requests
            .try_iter()
            .flat_map(|request| request.resource_spans)
    }
}
