//! Accepts connections and answers the requests of members and operators.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use corriere_broker_net::tls::ServerTls;
use openraft::Snapshot;
use openraft::raft::StreamAppendError;
use serde::Serialize;
use serde::de::IgnoredAny;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::access::Credentials;
use super::{Context, Running, follower, membership};
use crate::network::{
    Connection, HELLO_BYTES, Handshakes, Hello, IDLE_TIMEOUT, Installation, MAX_FRAME_BYTES,
    PROTOCOL_VERSION, RaftRequest, Reply, Request,
};
use crate::options::require_loopback;
use crate::storage::{Chunk, Incoming, SnapshotData, blocking};
use crate::types::{SnapshotMeta, Vote};
use crate::{Error, Options};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(10);
/// How long a snapshot waits for more data. No other snapshot can be received meanwhile.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
const CONTRADICTED: &str = "it has applied entries that contradict the log of this member";
const SNAPSHOT_FAILED: &str = "cannot store a snapshot of the leader's messages";
const NOT_RUNNING: &str = "the member has not joined a cluster yet";

pub(super) struct Service {
    listener: std::net::TcpListener,
    tls: Option<ServerTls>,
}

impl Service {
    pub(super) fn bind(options: &Options) -> Result<Self, Error> {
        let (address, tls) = (options.listen_address()?, options.server_tls()?);
        let failed =
            |error| Error::Options(format!("cannot listen for members on {address}: {error}"));
        let listener = std::net::TcpListener::bind(address).map_err(failed)?;
        if tls.is_none() {
            require_loopback(listener.local_addr().map_err(failed)?)?;
        }
        listener.set_nonblocking(true).map_err(failed)?;
        Ok(Self { listener, tls })
    }

    pub(super) fn spawn(self, context: Arc<Context>) -> Result<(), Error> {
        let listener = TcpListener::from_std(self.listener).map_err(Error::io)?;
        if let Some(tls) = self.tls.clone() {
            tokio::spawn(reload_certificates(tls, Arc::clone(&context)));
        }
        tokio::spawn(accept(listener, self.tls, context));
        Ok(())
    }
}

async fn reload_certificates(tls: ServerTls, context: Arc<Context>) {
    loop {
        context.findings.lock().own.certificate_expiry = tls.expiry();
        sleep(CERTIFICATE_RELOAD_INTERVAL).await;
        let tls = tls.clone();
        if let Err(error) = blocking(move || tls.reload()).await {
            context
                .warnings
                .log("cannot reload the replication certificate", &error);
        }
    }
}

async fn accept(listener: TcpListener, tls: Option<ServerTls>, context: Arc<Context>) {
    let mut handshakes = Handshakes::default();
    loop {
        match listener.accept().await {
            Ok((socket, peer)) => {
                let evicted = handshakes.begin(peer.ip());
                tokio::spawn(serve(Arc::clone(&context), socket, tls.clone(), evicted));
                // An evicted handshake closes its socket only when its task runs.
                tokio::task::yield_now().await;
            }
            Err(error) => {
                context
                    .warnings
                    .log("cannot accept a replication connection", &error);
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

async fn serve(
    context: Arc<Context>,
    socket: TcpStream,
    tls: Option<ServerTls>,
    evicted: oneshot::Receiver<()>,
) {
    let greeted = tokio::select! {
        greeted = timeout(HANDSHAKE_TIMEOUT, Box::pin(greet(&context, socket, tls))) => greeted,
        _ = evicted => return,
    };
    match greeted.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        // The caller reports why an established connection failed.
        Ok(Some(mut session)) => {
            while session.answer(&context).await.is_ok() {}
            if session.has_led {
                context.leader_disconnected.notify_one();
            }
        }
        Ok(None) => {}
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            context
                .warnings
                .log("rejected a replication connection", &error);
        }
        Err(error) => tracing::debug!(%error, "replication connection ended during its handshake"),
    }
}

/// Authenticates the caller. Returns `None` after telling it why it is rejected.
async fn greet(
    context: &Context,
    socket: TcpStream,
    tls: Option<ServerTls>,
) -> io::Result<Option<Caller>> {
    let (credentials, mut connection) = match tls {
        Some(tls) => {
            let stream = tls.accept(socket, true).await?;
            (Credentials::from_tls(&stream), Connection::new(stream)?)
        }
        None => (Credentials::Loopback, Connection::new(socket.into())?),
    };
    let version: u32 = connection.read(HELLO_BYTES).await?;
    if version != PROTOCOL_VERSION {
        let reason = format!(
            "member `{}` uses version {PROTOCOL_VERSION} of the replication protocol, but its caller uses version \
             {version}; run the same release of Corriere on both",
            context.options.name
        );
        // Closing the socket with an unread greeting could discard the reply.
        connection.read::<IgnoredAny>(HELLO_BYTES).await?;
        connection.write(&Reply::<()>::Err(reason.clone())).await?;
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }

    let hello: Hello = connection.read(HELLO_BYTES).await?;
    let verdict = check_target(context, &hello, &credentials).await;
    connection.write(&verdict).await?;
    Ok(verdict.ok().map(|()| Caller {
        connection,
        credentials,
        is_member: hello.target.is_some(),
        has_led: false,
        snapshot: None,
    }))
}

async fn check_target(context: &Context, hello: &Hello, credentials: &Credentials) -> Reply<()> {
    let Some((cluster, id)) = &hello.target else {
        return Ok(());
    };
    let running = context.running.get().ok_or(NOT_RUNNING)?;
    credentials
        .check_member(context, running, &hello.name)
        .await?;
    if cluster.supersedes(&running.cluster()) {
        let directory = context.journal.directory.clone();
        context.failure.set(Error::Superseded {
            directory,
            member: hello.name.clone(),
        });
    }
    if cluster.id != running.cluster().id {
        return Err("the member belongs to another cluster".to_owned());
    }

    if id != running.raft.node_id() {
        return Err(
            "the member has a new data directory, and replaces its old self when it has caught up"
                .to_owned(),
        );
    }
    Ok(())
}

struct Caller {
    connection: Connection,
    credentials: Credentials,
    /// Whether the caller belongs to this cluster and has addressed this node.
    is_member: bool,
    /// Whether the caller has sent entries or a heartbeat.
    has_led: bool,
    snapshot: Option<Incoming>,
}

impl Caller {
    async fn answer(&mut self, context: &Context) -> io::Result<()> {
        self.connection.patience = if self.snapshot.is_some() {
            CHUNK_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        let request = self.connection.read(MAX_FRAME_BYTES).await?;
        match (request, context.running.get()) {
            (Request::Report, _) => self.reply(context.report().ok_or(NOT_RUNNING)).await,
            (Request::Change(change), Some(running)) => {
                let result = match self.credentials.check_change(running, &change) {
                    Ok(()) => membership::apply(context, running, change).await,
                    Err(reason) => Err(reason),
                };
                self.reply(result).await
            }
            (Request::Raft(request, fingerprint), Some(running)) if self.is_member => {
                // Raft would acknowledge entries that differ from the applied ones, or vote for
                // their owner.
                if running.storage.is_contradicted_by(&fingerprint) {
                    return self.reply(Err::<(), _>(CONTRADICTED)).await;
                }
                self.answer_raft(context, running, request).await
            }
            _ => self.reply(Err::<(), _>(NOT_RUNNING)).await,
        }
    }

    async fn answer_raft(
        &mut self,
        context: &Context,
        running: &Running,
        request: RaftRequest,
    ) -> io::Result<()> {
        let (raft, machine) = (&running.raft, &running.storage.machine);
        match request {
            RaftRequest::Append(request) => {
                self.has_led = true;
                // While the disk hangs, each of the leader's attempts would leave a connection
                // open.
                let response = timeout(IDLE_TIMEOUT, follower::append(running, request)).await?;
                if !matches!(response, Ok(Err(StreamAppendError::HigherVote(_)))) {
                    *context.last_contact.lock() = Some(Instant::now());
                }
                self.reply(response).await
            }
            RaftRequest::Vote(request) => self.reply(raft.vote(request).await).await,
            RaftRequest::PreVote(request) => self.reply(raft.pre_vote(request).await).await,
            RaftRequest::TransferLeader(request) => {
                self.reply(raft.handle_transfer_leader(request).await).await
            }
            RaftRequest::OfferSnapshot(_) if machine.breakage().is_some() => {
                self.reply(Err::<(), _>(
                    "the member must set its damaged files aside first",
                ))
                .await
            }
            RaftRequest::OfferSnapshot(bytes) => {
                let checked = async { machine.receive().await?.check_space(bytes).await }.await;
                self.reply(checked.map_err(|error| log_failed_snapshot(context, &error)))
                    .await
            }
            RaftRequest::SnapshotChunk(chunk) => {
                let written = self.write_chunk(running, chunk).await;
                if written.is_err() {
                    self.snapshot = None;
                    machine.discard_incoming().await;
                }
                let written = written.map_err(|error| log_failed_snapshot(context, &error));
                self.reply(Reply::Ok(written)).await
            }
            RaftRequest::InstallSnapshot(vote, meta) => {
                let snapshot = self.snapshot.take();
                let installed = install(running, vote, meta, snapshot).await;
                if let Err(problem)
                | Ok(Installation::Corrupt(problem) | Installation::Failed(problem)) = &installed
                {
                    context.warnings.log(SNAPSHOT_FAILED, problem);
                }
                self.reply(installed).await
            }
        }
    }

    async fn write_chunk(&mut self, running: &Running, chunk: Chunk) -> io::Result<()> {
        let snapshot = match self.snapshot.take() {
            Some(snapshot) => snapshot,
            None => running.storage.machine.receive().await?,
        };
        self.snapshot.insert(snapshot).write(chunk).await
    }

    async fn reply(&mut self, result: Result<impl Serialize, impl ToString>) -> io::Result<()> {
        self.connection
            .write(&result.map_err(|error| error.to_string()))
            .await
    }
}

/// Returns the reason for the leader.
fn log_failed_snapshot(context: &Context, error: &io::Error) -> String {
    context.warnings.log(
        SNAPSHOT_FAILED,
        &format!("{}: {error}", context.journal.directory.display()),
    );
    error.to_string()
}

async fn install(
    running: &Running,
    vote: Vote,
    meta: SnapshotMeta,
    snapshot: Option<Incoming>,
) -> Reply<Installation> {
    let snapshot = snapshot.ok_or("no snapshot has been sent")?;
    if let Err(error) = snapshot.verify(&meta).await {
        drop(snapshot);
        running.storage.machine.discard_incoming().await;
        return Ok(match error {
            Error::Damaged { reason, .. } => Installation::Corrupt(reason),
            error => Installation::Failed(error.to_string()),
        });
    }
    let snapshot = Snapshot {
        meta,
        snapshot: SnapshotData::Received(snapshot),
    };
    let installed = running.raft.install_full_snapshot(vote, snapshot).await;
    installed
        .map(Installation::Done)
        .map_err(|error| error.to_string())
}
