//! Relays between the members, which give each of them an uplink that can be slow or drop large
//! packets.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::cluster::Cluster;
use crate::workload::{RUNTIME, free_port};

#[derive(Clone, Copy)]
pub(crate) enum Limit {
    None,
    /// All requests of the member wait in one queue of unlimited length.
    BytesPerSecond(u32),
    /// A connection carries nothing more after a larger write.
    PacketBytes(usize),
    /// A connection is closed after this much data.
    ConnectionBytes(usize),
}

struct Uplink {
    member: String,
    limit: Limit,
    busy_until: Instant,
}

pub(crate) struct Uplinks {
    links: Arc<Mutex<Vec<Uplink>>>,
    _relays: JoinSet<()>,
}

impl Uplinks {
    /// Starts each member of `cluster` behind a relay.
    pub(crate) fn start(cluster: &mut Cluster) -> Self {
        let (links, mut relays) = (Arc::new(Mutex::new(Vec::new())), JoinSet::new());
        for (index, member) in cluster.options.members.clone().into_iter().enumerate() {
            let uplink = Uplink {
                member: member.name,
                limit: Limit::None,
                busy_until: Instant::now(),
            };
            links.lock().unwrap().push(uplink);
            let listener = RUNTIME.block_on(TcpListener::bind(member.address)).unwrap();
            let (target, links) = (format!("127.0.0.1:{}", free_port()), Arc::clone(&links));
            cluster.options.listen = Some(target.clone());
            cluster.start(index);
            let accept = async move {
                while let Ok((caller, _)) = listener.accept().await {
                    tokio::spawn(relay(caller, target.clone(), Arc::clone(&links)));
                }
            };
            relays.spawn_on(accept, RUNTIME.handle());
        }

        Self {
            links,
            _relays: relays,
        }
    }

    pub(crate) fn limit(&self, index: usize, limit: Limit) {
        self.links.lock().unwrap()[index].limit = limit;
    }

    pub(crate) fn limit_all(&self, limit: Limit) {
        self.links
            .lock()
            .unwrap()
            .iter_mut()
            .for_each(|link| link.limit = limit);
    }
}

async fn relay(
    mut caller: TcpStream,
    target: String,
    links: Arc<Mutex<Vec<Uplink>>>,
) -> io::Result<()> {
    let mut callee = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    callee.set_nodelay(true)?;
    let ((mut from_caller, mut to_caller), (mut from_callee, mut to_callee)) =
        (caller.split(), callee.split());
    let (queue, mut queued) = mpsc::unbounded_channel();
    let enqueue = async {
        let (mut sender, mut total, mut is_dropping) = (None, 0, false);
        loop {
            let mut data = Vec::with_capacity(64 << 10);
            if from_caller.read_buf(&mut data).await? == 0 {
                return Ok(());
            }
            total += data.len();
            let (mut links, mut arrival) = (links.lock().unwrap(), Instant::now());
            // The greeting names the caller.
            sender = sender.or_else(|| {
                links
                    .iter()
                    .position(|it| String::from_utf8_lossy(&data).contains(&it.member))
            });
            if let Some(link) = sender.map(|index| &mut links[index]) {
                match link.limit {
                    Limit::BytesPerSecond(rate) => {
                        arrival = arrival.max(link.busy_until)
                            + Duration::from_secs(data.len() as u64) / rate;
                        link.busy_until = arrival;
                    }
                    Limit::PacketBytes(bytes) if data.len() > bytes => is_dropping = true,
                    Limit::ConnectionBytes(bytes) if total > bytes => return Ok(()),
                    _ => {}
                }
            }
            if !is_dropping {
                _ = queue.send((arrival, data));
            }
        }
    };
    let deliver = async {
        while let Some((arrival, data)) = queued.recv().await {
            sleep_until(arrival).await;
            to_callee.write_all(&data).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = enqueue => result,
        result = deliver => result,
        result = io::copy(&mut from_callee, &mut to_caller) => result.map(drop),
    }
}
