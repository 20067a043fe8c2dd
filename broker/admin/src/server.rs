//! The HTTP server and its background task.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::ConnectInfo;
use axum::{Router, middleware};
use corriere_broker::Broker;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_net::tls::ServerTls;
use corriere_broker_net::{Network, Stream};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::MissedTickBehavior;

use crate::address::AdminAddress;
use crate::application::ManagedApplication;
use crate::context::Context;
use crate::disk::DiskGauge;
use crate::error::StartError;
use crate::history::SAMPLE_INTERVAL;
use crate::leases::Leases;
use crate::slots::{MAX_CONNECTIONS, Slot, Slots};
use crate::turns::Turns;
use crate::{api, console, follower};

/// The time within which a new or idle connection must send the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(20);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The optional settings of an [`AdminServer`].
#[derive(Clone, Debug, Default)]
pub struct AdminOptions {
    /// The broker's security settings: users, permissions and TLS certificate. By default no users
    /// are configured, so the server may bind only to a loopback address.
    pub network: Network,
    /// The URLs of the broker's acceptors, which the console displays. Default: none.
    pub listen_urls: Vec<String>,
    /// The application that embeds the broker. Default: none.
    pub application: Option<Arc<dyn ManagedApplication>>,
}

/// A running admin server. Dropping it stops the server in the background.
#[derive(Debug)]
pub struct AdminServer {
    url: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl AdminServer {
    /// Binds `address` and serves the API and the console on the current tokio runtime. This
    /// function is cancel safe.
    ///
    /// # Errors
    /// Fails in any of these cases:
    /// - The address cannot be bound.
    /// - The address would expose the broker to the network, and no users are configured.
    /// - The address uses `https`, and the broker has no certificate.
    pub async fn start(
        address: &AdminAddress,
        broker: Broker,
        options: AdminOptions,
    ) -> Result<Self, StartError> {
        let AdminOptions {
            network,
            listen_urls,
            application,
        } = options;
        let (listener, tls, url) = bind(address, &network).await?;
        if tls.is_none() && !listener.local_addr()?.ip().is_loopback() {
            tracing::warn!(
                url,
                "admin API does not use TLS; passwords and messages are sent unencrypted"
            );
        }

        let context = Context {
            address: address.clone(),
            broker,
            network,
            listen_urls,
            application,
            started: Instant::now(),
            history: Mutex::default(),
            disk: DiskGauge::default(),
            leases: Leases::default(),
            turns: Turns::new(),
            jolokia_turns: Turns::new(),
            backup_turn: Arc::default(),
        };
        let (network, context) = (context.network.clone(), Arc::new(context));
        let router = api::router(&context).merge(console::router());
        let (stop, stopped) = oneshot::channel();
        Ok(Self {
            url,
            stop,
            task: tokio::spawn(run(
                listener,
                tls,
                network,
                router,
                sample(context),
                stopped,
            )),
        })
    }

    /// Binds `address` for a member of a cluster that does not lead. `/health` succeeds and
    /// `/ready` fails. Any other request fails with status 503 and the text from `explain`, without
    /// a login. This function is cancel safe.
    ///
    /// # Errors
    /// See [`AdminServer::start`].
    pub async fn start_follower(
        address: &AdminAddress,
        network: Network,
        explain: Arc<dyn Fn() -> String + Send + Sync>,
    ) -> Result<Self, StartError> {
        let (listener, tls, url) = bind(address, &network).await?;
        let (router, upkeep) = (
            follower::router(explain),
            follower::reload_certificate(tls.clone()),
        );
        let (stop, stopped) = oneshot::channel();
        Ok(Self {
            url,
            stop,
            task: tokio::spawn(run(listener, tls, network, router, upkeep, stopped)),
        })
    }

    /// Returns the base URL, without a trailing slash. A configured port of 0 is replaced by the
    /// actual port.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Stops the server: closes the listening socket, cancels the requests in progress and releases
    /// all leased messages for redelivery. The server stops even if the returned future is dropped.
    pub async fn stop(self) {
        drop(self.stop);
        if let Err(error) = self.task.await {
            tracing::error!(%error, "admin server did not stop cleanly");
        }
    }
}

/// Returns the socket, its certificate and its URL.
async fn bind(
    address: &AdminAddress,
    network: &Network,
) -> Result<(TcpListener, Option<ServerTls>, String), StartError> {
    let tls = address
        .is_tls()
        .then(|| network.tls().cloned().ok_or(StartError::NoCertificate))
        .transpose()?;
    let listener = network.bind(address.host_and_port()).await?;
    let scheme = if address.is_tls() { "https" } else { "http" };
    let url = format!(
        "{scheme}://{}:{}",
        address.authority.host(),
        listener.local_addr()?.port()
    );
    Ok((listener, tls, url))
}

/// Records the history of the destinations, and ends expired leases. Never returns.
async fn sample(context: Arc<Context>) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let stats = context
            .broker
            .status()
            .destinations
            .into_iter()
            .map(|it| (it.destination, it.stats));
        context
            .history
            .lock()
            .record(context.moment(), stats.collect());
        context.leases.remove_expired();
    }
}

async fn run(
    listener: TcpListener,
    tls: Option<ServerTls>,
    network: Network,
    router: Router,
    upkeep: impl Future<Output = ()>,
    mut stop: oneshot::Receiver<()>,
) {
    let router = router.layer(middleware::map_response(corriere_web::add_security_headers));
    let mut connections = JoinSet::new();
    let mut upkeep = pin!(upkeep);
    let slots = Arc::new(Slots::default());
    loop {
        tokio::select! {
            _ = &mut stop => break,
            () = &mut upkeep => break,
            Some(_) = connections.join_next() => {}
            () = slots.make_room(), if slots.is_overfull() => {}
            accepted = listener.accept(), if connections.len() <= MAX_CONNECTIONS => match accepted {
                Ok((socket, peer)) => {
                    let slot = slots.add(peer.ip());
                    let served = serve(socket, peer, tls.clone(), network.clone(), router.clone(), Arc::clone(&slot));
                    connections.spawn(async move {
                        let result = tokio::select! {
                            biased;
                            result = served => result,
                            () = slot.evicted() => Err("evicted because the server is full".into()),
                        };
                        if let Err(error) = result {
                            tracing::debug!(%peer, %error, "admin connection failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an admin connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
    connections.shutdown().await;
}

async fn serve(
    socket: TcpStream,
    peer: SocketAddr,
    tls: Option<ServerTls>,
    network: Network,
    router: Router,
    slot: Arc<Slot>,
) -> Result<(), axum::BoxError> {
    socket.set_nodelay(true)?;
    let mut stream = match tls {
        Some(tls) => tls.accept(socket, false).await?,
        None => Stream::from(socket),
    };
    let certificate = network.client_certificate(&stream);
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        request.extensions_mut().insert(Arc::clone(&slot));
        if let Some(certificate) = &certificate {
            request.extensions_mut().insert(certificate.clone());
        }
        router.call(request)
    });
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .serve_connection(TokioIo::new(&mut stream), service)
        .await?;
    // A client that is still sending a rejected body would otherwise miss the response.
    stream.close_with(b"").await;
    Ok(())
}
