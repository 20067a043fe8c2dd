//! Plugs HTTP into the shared network layer.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::{Router, middleware};
use corriere_broker_net::mapping::MAX_HEADER_BYTES;
use corriere_broker_net::web::rejection;
use corriere_broker_net::{
    BrokerContext, Client, LinkedProtocol, ListenOptions, Protocol, Stream, shutdown_requested,
};
use corriere_core::url_option::UrlOption;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;

use crate::caller::{Context, Peer};
use crate::error::Unanswered;
use crate::options::{HttpOptions, URL_OPTIONS};
use crate::write_timeout::WriteTimeout;
use crate::{ajax, api, browser};

/// The time within which a new or idle connection must send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The REST API over HTTP/1.1, with or without TLS.
#[derive(Debug)]
pub struct Http(Router);

impl Http {
    /// Creates the REST API handler for one of `broker`'s listen addresses.
    ///
    /// # Panics
    /// Panics if it is called outside a tokio runtime.
    #[must_use]
    pub fn new(broker: BrokerContext, options: HttpOptions) -> Self {
        let cors = middleware::from_fn_with_state(
            Arc::new(options.allowed_origins.clone()),
            browser::guard,
        );
        let mut router = api::router();
        if options.has_ajax {
            router = router.route("/amq", ajax::routes(broker.provider.clock()));
        }
        #[cfg(feature = "wsn")]
        let router = if options.wsn == Some(true) {
            router.merge(crate::wsn::router())
        } else {
            router
        };
        Self(
            router
                .layer(cors)
                .with_state(Arc::new(Context::new(broker, options))),
        )
    }
}

inventory::submit! {
    LinkedProtocol {
        feature: "broker-http",
        add: |protocols| protocols.add(|broker, _, options| Http::new(broker, options)),
    }
}

#[async_trait]
impl Protocol for Http {
    type Options = HttpOptions;

    const NAME: &'static str = "HTTP";
    const SCHEMES: &'static [&'static str] = &["http"];
    const TLS_SCHEMES: &'static [&'static str] = &["https"];
    const URL_OPTIONS: &'static [UrlOption<ListenOptions<HttpOptions>>] = URL_OPTIONS;

    async fn serve(self: Arc<Self>, mut stream: Stream, client: Arc<Client>) {
        // If the socket is broken, the first read reports it.
        let _ = stream.set_nodelay(true);
        let (address, mut stopping) = (client.address(), client.stopping());
        let (router, peer) = (
            TowerToHyperService::new(self.0.clone()),
            Arc::new(Peer::new(client)),
        );
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            request.extensions_mut().insert(Arc::clone(&peer));
            let response = router.call(request);
            async move {
                let Ok(response) = response.await;
                match response.extensions().get() {
                    Some(Unanswered) => Err("the broker has stopped"),
                    None => Ok(response),
                }
            }
        });
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .max_buf_size(MAX_HEADER_BYTES);
        let mut connection = Box::pin(
            builder.serve_connection(TokioIo::new(WriteTimeout::new(&mut stream)), service),
        );
        let result = tokio::select! {
            result = &mut connection => result,
            () = shutdown_requested(&mut stopping) => {
                connection.as_mut().graceful_shutdown();
                connection.as_mut().await
            }
        };

        // This cancels an unfinished receive, so that the broker dispatches no message to it.
        drop(connection);
        if let Err(error) = result {
            tracing::debug!(peer = %address, %error, "HTTP connection failed");
        }
        stream.close_with(b"").await;
    }

    async fn reject(self: Arc<Self>, stream: Stream, reason: String) {
        stream
            .close_with(&rejection("503 Service Unavailable", &reason))
            .await;
    }
}
