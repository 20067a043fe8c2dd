//! Runs the broker as a member of a replicated cluster.
//!
//! The member runs for the life of the process. The application, which owns the broker and its
//! ports, is started again whenever the member becomes the leader.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use anyhow::{Result, bail};
use async_trait::async_trait;
use corriere::config::Document;
use corriere::{Application, ApplicationBuilder};
use corriere_broker_admin::model::MemberInfo;
use corriere_broker_host::config::ReplicationConfig;
use corriere_broker_host::{Cluster, MemberError, MemberState};
use corriere_broker_journal::JournalOptions;
use corriere_broker_replication::{Condition, Error, Node, Options, ReplicatedStore, Tls};
use corriere_broker_store::MessageStore;
use corriere_broker_store::fs::Disk;
use corriere_container::internal::ApplicationBuilderInternals;

use crate::server::Server;

#[derive(Debug, Default)]
pub(crate) struct Member {
    node: OnceLock<Node>,
    /// The store of the current broker.
    store: Mutex<Option<Arc<ReplicatedStore>>>,
}

impl Member {
    /// Runs until Ctrl-C or SIGTERM.
    pub(crate) async fn run(server: &mut Server, document: &Document) -> Result<()> {
        let member = Arc::new(Self::default());
        let served = member.serve(server, document).await;
        let stopped = match member.node.get() {
            Some(node) => node.stop().await,
            None => Ok(()),
        };
        served?;
        Ok(stopped?)
    }

    /// Returns the builder of an application whose broker stores its messages through this member.
    pub(crate) fn builder(self: &Arc<Self>, document: Document) -> ApplicationBuilder {
        Application::from_document(document)
            .extension_argument(Arc::clone(self) as Arc<dyn Cluster>)
    }

    async fn serve(self: &Arc<Self>, server: &mut Server, document: &Document) -> Result<()> {
        loop {
            *self.store() = None;
            let app = match server.start(self.builder(document.clone())).await {
                Ok(Some(app)) => app,
                Ok(None) => return Ok(()),
                // The term has ended during startup.
                Err(_) if self.store_has_failed() => continue,
                Err(error) => return Err(error),
            };
            let failure = server.serve(&app).await?;
            let has_term_ended = self.store_has_failed();
            app.stop().await;
            match failure {
                None => return Ok(()),
                Some(_) if has_term_ended => {
                    tracing::info!("waiting until this member leads again");
                }
                Some(error) => bail!("the broker failed: {error}"),
            }
        }
    }

    fn store(&self) -> MutexGuard<'_, Option<Arc<ReplicatedStore>>> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn store_has_failed(&self) -> bool {
        self.store()
            .as_ref()
            .is_some_and(|store| store.has_failed())
    }
}

#[async_trait]
impl Cluster for Member {
    fn state(&self) -> MemberState {
        let status = self.node.get().map_or_default(Node::status);
        // The replication port would mislead an operator who looks for the admin API.
        let host = |address: &str| {
            address
                .rsplit_once(':')
                .map_or(address, |(host, _)| host)
                .to_owned()
        };
        MemberState {
            is_leader: status.is_leader,
            has_leader: status.condition != Condition::NoLeader,
            leader: status
                .leader()
                .map(|leader| (leader.name.clone(), host(&leader.address))),
            is_caught_up: status.condition >= Condition::Degraded,
            is_cluster_complete: status.condition == Condition::Complete,
            term: status.term,
            applied: status.applied,
            pending: status.pending,
            is_damaged: status.integrity.damage.is_some(),
        }
    }

    fn check(&self, settings: &ReplicationConfig) -> Result<(), String> {
        options(settings)
            .and_then(|options| options.validate())
            .map_err(|error| error.to_string())
    }

    async fn lead(
        &self,
        settings: &ReplicationConfig,
        journal: JournalOptions,
    ) -> Result<Arc<dyn MessageStore>, MemberError> {
        let node = match self.node.get() {
            Some(node) => node,
            None => {
                let started = options(settings)
                    .and_then(|options| Node::start(Arc::new(Disk), journal, options));
                let node = started.map_err(classify)?;
                self.node.get_or_init(|| node)
            }
        };
        let store = Arc::new(node.lead().await.map_err(classify)?);
        *self.store() = Some(Arc::clone(&store));
        Ok(store)
    }

    fn members(&self) -> Vec<MemberInfo> {
        let members = self.node.get().map_or_default(|node| node.status().members);
        let describe = |it: corriere_broker_replication::MemberStatus| {
            let mut info = MemberInfo::default();
            info.name = it.name;
            info.address = it.address;
            info.role = it.role.to_string();
            info.is_up = it.is_up;
            info.is_caught_up = it.is_caught_up;
            info.lag = it.lag;
            info.is_damaged = it.is_damaged;
            info.set_aside = it.set_aside;
            info.certificate_expiry = it
                .certificate_expiry
                .map(|seconds| seconds.saturating_mul(1000));
            info
        };
        members.into_iter().map(describe).collect()
    }
}

fn classify(error: Error) -> MemberError {
    match error {
        Error::Options(reason) => MemberError::Settings(reason),
        other => MemberError::Failed(Box::new(other)),
    }
}

fn options(settings: &ReplicationConfig) -> Result<Options, Error> {
    let Some(name) = &settings.node else {
        return Err(Error::Options(
            "set `node`, or pass --node, to name this member".to_owned(),
        ));
    };
    let members = settings
        .members
        .iter()
        .map(|member| member.parse())
        .collect::<Result<_, _>>()?;
    let mut options = Options::new(name, members);
    options.listen.clone_from(&settings.listen);
    options.election_timeout = settings.election_timeout;
    options.tls = tls(
        settings.certificate.clone(),
        settings.private_key.clone(),
        settings.ca.clone(),
    )?;
    Ok(options)
}

pub(crate) fn tls(
    certificate: Option<PathBuf>,
    private_key: Option<PathBuf>,
    ca: Option<PathBuf>,
) -> Result<Option<Tls>, Error> {
    match (certificate, private_key, ca) {
        (None, None, None) => Ok(None),
        (Some(certificate), private_key, Some(ca)) => {
            Ok(Some(Tls { private_key: private_key.unwrap_or_else(|| certificate.clone()), certificate, ca }))
        }
        _ => Err(Error::Options(
            "TLS between members requires both `certificate` (--cluster-cert) and `ca` (--cluster-ca)"
                .to_owned(),
        )),
    }
}
