//! Runs the clients of a chaos test. Each client connects, runs its workload, and reconnects
//! whenever it is killed or disconnected.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use corriere::core::{Connection, ConnectionFactory, JmsError};
use tokio::sync::Notify;

use crate::chaos::deployment::Deployment;
use crate::chaos::oracle::{Link, Oracle};
use crate::chaos::plan::{ClientConfig, Transport};
use crate::chaos::runner::ChaosRun;
use corriere_tests::fault_proxy::FaultProxy;
use corriere_tests::random::Random;

/// The work that a client does while connected.
pub(crate) trait Workload: Send {
    /// Sends or receives messages on `connection`. If this returns an error, the client drops the
    /// connection. The future may be cancelled at any await point.
    fn run(
        &mut self,
        connection: &Connection,
        link: &Arc<Link>,
    ) -> impl Future<Output = Result<(), JmsError>> + Send;

    /// Returns whether the client should stop.
    fn is_finished(&self) -> bool;
}

/// The lifecycle stage of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Connecting,
    Working,
    Closing,
    Finished,
}

/// A shared handle for observing and killing a client.
#[derive(Debug)]
pub(crate) struct Client {
    label: String,
    factory: ConnectionFactory,
    proxy: Option<FaultProxy>,
    /// Whether the client is exempt from being killed. Set for clients whose disconnection the
    /// broker might not detect promptly.
    is_protected: bool,
    killed: Notify,
    link: Mutex<Option<Arc<Link>>>,
    /// The client's current lifecycle stage. Included in the diagnostics if the test hangs.
    stage: Mutex<Stage>,
}

impl Client {
    pub(crate) async fn new(
        deployment: &Deployment,
        label: String,
        client_config: &ClientConfig,
        is_protected: bool,
    ) -> Self {
        let proxy = match client_config.transport {
            Transport::Vm => None,
            Transport::Tcp => Some(FaultProxy::with_target(deployment.address()).await),
        };
        let url = proxy
            .as_ref()
            .map_or_else(|| deployment.vm_url(), FaultProxy::url);
        let is_protected = is_protected && client_config.transport == Transport::Tcp;
        Self {
            label,
            factory: factory(&url, client_config),
            proxy,
            is_protected,
            killed: Notify::new(),
            link: Mutex::new(None),
            stage: Mutex::new(Stage::Connecting),
        }
    }

    pub(crate) fn label(&self) -> &str {
        &self.label
    }

    pub(crate) fn factory(&self) -> ConnectionFactory {
        self.factory.clone()
    }

    pub(crate) fn stage(&self) -> Stage {
        *self.stage.lock().unwrap()
    }

    fn set_stage(&self, stage: Stage) {
        *self.stage.lock().unwrap() = stage;
    }

    /// Kills the client by cancelling its workload or cutting its TCP connection. Returns `false`,
    /// and does nothing, if the client is protected from kills or is not connected.
    pub(crate) fn kill(&self, random: &mut Random) -> bool {
        if self.is_protected {
            return false;
        }
        let Some(link) = self.link.lock().unwrap().clone() else {
            return false;
        };
        match &self.proxy {
            Some(proxy) if random.one_in(2) => {
                link.mark_lost();
                proxy.cut();
            }
            _ => self.killed.notify_one(),
        }
        true
    }

    /// Cuts the client's TCP connection if the `mark_lost` callback returns `true`. Does nothing
    /// for a client that does not connect through a fault proxy. Returns whether the connection was
    /// cut.
    pub(crate) fn cut_if(&self, mark_lost: impl FnOnce() -> bool) -> bool {
        match &self.proxy {
            Some(proxy) if mark_lost() => {
                proxy.cut();
                true
            }
            _ => false,
        }
    }

    /// Connects to the running broker. Returns `None` if the broker is down.
    async fn connect(&self, oracle: &Oracle) -> Option<(Connection, Arc<Link>)> {
        let link = Arc::new(Link::new(self.label.clone(), oracle.generation()?));
        // From here on the client can be killed.
        *self.link.lock().unwrap() = Some(Arc::clone(&link));
        let connection = self.factory().create_connection().await.ok()?;
        connection.start().ok()?;
        // If the broker restarted while the client was connecting, `link` may refer to the wrong
        // broker instance.
        (oracle.generation() == Some(link.generation)).then_some((connection, link))
    }
}

fn factory(url: &str, client_config: &ClientConfig) -> ConnectionFactory {
    let mut options = Vec::new();
    if client_config.optimize_acks {
        options.push("jms.optimizeAcknowledge=true".to_owned());
        // Flush batched acks even while idle, so that the final drain completes.
        options.push("jms.optimizedAckScheduledAckInterval=500".to_owned());
    }

    if let Some(maximum) = client_config.maximum_redeliveries {
        options.push(format!(
            "jms.redeliveryPolicy.maximumRedeliveries={maximum}"
        ));
    }

    let query = if options.is_empty() {
        String::new()
    } else {
        format!("?{}", options.join("&"))
    };
    let factory = ConnectionFactory::from_url(&format!("{url}{query}")).unwrap();
    match &client_config.client_id {
        Some(client_id) => factory.with_client_id(client_id),
        None => factory,
    }
}

/// Runs the workload until it finishes, reconnecting as needed.
pub(crate) async fn run_client(
    chaos: Arc<ChaosRun>,
    client: Arc<Client>,
    mut random: Random,
    mut workload: impl Workload,
) {
    let oracle = &chaos.oracle;
    while !workload.is_finished() {
        client.set_stage(Stage::Connecting);
        let Some((connection, link)) = client.connect(oracle).await else {
            tokio::time::sleep(Duration::from_millis(random.between(5, 25))).await;
            continue;
        };
        client.set_stage(Stage::Working);
        let killed = async {
            client.killed.notified().await;
            // Mark the link as lost before the workload and its connection are dropped.
            link.mark_lost();
        };
        let outcome = tokio::select! {
            outcome = workload.run(&connection, &link) => outcome,
            () = killed => continue,
        };
        match outcome {
            Ok(()) => {
                client.set_stage(Stage::Closing);
                link.mark_closed();
                if connection.close().await.is_err() {
                    link.mark_lost();
                }
            }
            Err(error) => {
                if oracle.is_connected(&link) {
                    oracle.violation(format!(
                        "{} failed without an injected fault: {error}",
                        client.label
                    ));
                }
                link.mark_lost();
            }
        }
    }
    client.set_stage(Stage::Finished);
}
