//! The flow of a service: who receives from which destination, and who sends to it.

use std::collections::HashMap;
use std::fmt::Write;

use corriere_container::application::PlannedListener;
use corriere_container::internal::PlannedListenerInternals;
use corriere_container::listener::ListenerDef;
use corriere_container::listener_container::ContainerSettings;
use corriere_core::Destination;
use corriere_core::internal::DestinationRoutingInternals;
use corriere_templates::internal::DestinationRefInternals;
use serde::Serialize;

/// The number of destinations that are drawn for one sender. A sender that exceeds it probably
/// computes the names at run time.
const MAX_DESTINATIONS: usize = 16;

/// Returns a [Mermaid](https://mermaid.js.org) flowchart of the message flow that `listeners`
/// declare.
///
/// The chart shows each listener's destination and `send_to`, and the destination constants of
/// sagas. Sends that a handler makes with a template are known only at run time, so they appear
/// only in the chart of a running console.
///
/// ```no_run
/// // Needs Corriere's `console` feature.
/// use corriere::{Application, Error, console};
///
/// fn main() -> Result<(), Error> {
///     println!(
///         "{}",
///         console::mermaid(&Application::check("config.toml")?.listeners)
///     );
///     Ok(())
/// }
/// ```
#[must_use]
pub fn mermaid(listeners: &[PlannedListener]) -> String {
    let members: Vec<_> = listeners
        .iter()
        .map(|planned| Member {
            listener: &planned.listener,
            settings: &planned.settings,
            is_job: planned.is_job(),
            received: Traffic::default(),
        })
        .collect();

    let mut graph = Graph::of(&members);
    graph.add_routes();
    graph.to_mermaid()
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Node {
    /// The code outside the handlers.
    Application,
    Listener(&'static str),
    Job(&'static str),
    Saga(&'static str),
    Destination(Destination),
    /// The destinations beyond the limit of one sender.
    OtherDestinations,
    /// The dead letters of a listener, job or saga.
    DeadLetters(Box<Node>),
}

impl Node {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Application => "application",
            Self::Listener(_) => "listener",
            Self::Job(_) => "job",
            Self::Saga(_) => "saga",
            Self::Destination(destination) if destination.is_topic() => "topic",
            Self::Destination(_) | Self::OtherDestinations => "queue",
            Self::DeadLetters(_) => "dead_letters",
        }
    }

    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Application => "Application code",
            Self::Listener(name) | Self::Job(name) | Self::Saga(name) => name,
            Self::Destination(destination) => destination.name(),
            Self::OtherDestinations => "Other destinations",
            Self::DeadLetters(_) => "Dead letters",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EdgeKind {
    Receives,
    Sends,
    /// The broker passes messages on to a wildcard or to the queue of a virtual topic.
    Routes,
    Fails,
}

/// The messages that this process has passed along an edge.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Traffic {
    pub(crate) total: u64,
    pub(crate) per_s: f64,
}

/// An arrow between two positions in [`Graph::nodes`].
#[derive(Debug, Serialize)]
pub(crate) struct Edge {
    from: usize,
    to: usize,
    kind: EdgeKind,
    #[serde(flatten)]
    traffic: Traffic,
}

/// A listener with the settings and the traffic that the graph draws.
pub(crate) struct Member<'a> {
    pub(crate) listener: &'a ListenerDef,
    pub(crate) settings: &'a ContainerSettings,
    pub(crate) is_job: bool,
    pub(crate) received: Traffic,
}

impl Member<'_> {
    /// Returns the node of the listener. All listeners of a saga share one.
    pub(crate) fn node(&self) -> Node {
        match self.listener.saga {
            Some(saga) => Node::Saga(saga),
            None if self.is_job => Node::Job(self.listener.id),
            None => Node::Listener(self.listener.id),
        }
    }

    /// Returns whether the listener's queue only serves the framework: it carries a job's
    /// occurrences or a saga's timeouts.
    fn has_private_queue(&self) -> bool {
        let name = self.settings.destination.name();
        self.is_job
            || self
                .listener
                .saga
                .is_some_and(|saga| name.starts_with(&format!("saga.{saga}.")))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Graph {
    pub(crate) nodes: Vec<Node>,
    pub(crate) edges: Vec<Edge>,
    node_positions: HashMap<Node, usize>,
    edge_positions: HashMap<(usize, usize), usize>,
    /// The owner of each private queue. The graph shows the owner instead of the queue.
    owners: HashMap<Destination, Node>,
    /// The destinations that have a listener.
    inputs: Vec<Destination>,
    /// The number of destinations without a listener that are drawn for each sender.
    fan_out: HashMap<Node, usize>,
}

impl Graph {
    /// Returns the graph with the edges that `members` declare.
    pub(crate) fn of(members: &[Member<'_>]) -> Self {
        let mut graph = Self::default();
        for member in members {
            graph.add_inputs(member);
        }

        for member in members {
            let resolver = &*member.settings.destination_resolver;
            let constants = (member.listener.payload_types)().sent;
            let constants = constants
                .iter()
                .filter_map(|(destination, _)| destination.resolve(resolver).ok());
            for destination in constants.chain(member.settings.send_to.clone()) {
                graph.add_send(&member.node(), &destination, Traffic::default());
            }
        }

        graph
    }

    fn add_inputs(&mut self, member: &Member<'_>) {
        let node = member.node();
        let destination = &member.settings.destination;
        if member.has_private_queue() {
            self.position(&node);
            self.owners.insert(destination.clone(), node);
            return;
        }

        // A composite destination has several members, and the counters do not record which member
        // a message came from.
        let traffic = if destination.is_composite() {
            Traffic::default()
        } else {
            member.received
        };
        for input in destination.members() {
            self.add_edge(
                &Node::Destination(input.clone()),
                &node,
                EdgeKind::Receives,
                traffic,
            );
            self.inputs.push(input);
        }
    }

    pub(crate) fn add_send(&mut self, sender: &Node, destination: &Destination, traffic: Traffic) {
        for member in destination.members() {
            let target = self.target(sender, member);
            if target != *sender {
                self.add_edge(sender, &target, EdgeKind::Sends, traffic);
            }
        }
    }

    fn target(&mut self, sender: &Node, destination: Destination) -> Node {
        if let Some(owner) = self.owners.get(&destination) {
            return owner.clone();
        }
        let node = Node::Destination(destination);
        if self.node_positions.contains_key(&node) {
            return node;
        }
        let drawn = self.fan_out.entry(sender.clone()).or_default();
        *drawn += 1;
        if *drawn > MAX_DESTINATIONS {
            Node::OtherDestinations
        } else {
            node
        }
    }

    pub(crate) fn add_dead_letters(&mut self, owner: &Node) {
        self.add_edge(
            owner,
            &Node::DeadLetters(Box::new(owner.clone())),
            EdgeKind::Fails,
            Traffic::default(),
        );
    }

    /// Adds an edge from each destination to the wildcards and virtual-topic queues that receive
    /// its messages.
    ///
    /// Call this method after all sends have been added.
    pub(crate) fn add_routes(&mut self) {
        let mut routes = Vec::new();
        for input in &self.inputs {
            let pattern = match input.virtual_topic() {
                Some(topic) => topic,
                None if input.is_wildcard() => input.clone(),
                None => continue,
            };
            for node in &self.nodes {
                if matches!(node, Node::Destination(it) if it.is_physical() && pattern.includes(it))
                {
                    routes.push((node.clone(), Node::Destination(input.clone())));
                }
            }
        }

        for (from, to) in routes {
            self.add_edge(&from, &to, EdgeKind::Routes, Traffic::default());
        }
    }

    /// Adds an edge, or adds `traffic` to the one that exists.
    fn add_edge(&mut self, from: &Node, to: &Node, kind: EdgeKind, traffic: Traffic) {
        let from = self.position(from);
        let to = self.position(to);
        let position = *self
            .edge_positions
            .entry((from, to))
            .or_insert(self.edges.len());
        match self.edges.get_mut(position) {
            Some(edge) => {
                edge.traffic.total += traffic.total;
                edge.traffic.per_s += traffic.per_s;
            }
            None => self.edges.push(Edge {
                from,
                to,
                kind,
                traffic,
            }),
        }
    }

    /// Returns the position of `node`, which is added if it is new.
    fn position(&mut self, node: &Node) -> usize {
        *self.node_positions.entry(node.clone()).or_insert_with(|| {
            self.nodes.push(node.clone());
            self.nodes.len() - 1
        })
    }

    pub(crate) fn to_mermaid(&self) -> String {
        let mut chart = String::from("flowchart LR\n");
        for (position, node) in self.nodes.iter().enumerate() {
            let name = escape(node.name());
            let shape = match node {
                Node::Application => format!("(\"{name}\")"),
                Node::Listener(_) => format!("[\"{name}\"]"),
                Node::Job(_) => format!("[/\"job {name}\"/]"),
                Node::Saga(_) => format!("[[\"saga {name}\"]]"),
                Node::Destination(destination) if destination.is_topic() => {
                    format!("{{{{\"{name}\"}}}}")
                }
                Node::Destination(_) | Node::OtherDestinations | Node::DeadLetters(_) => {
                    format!("([\"{name}\"])")
                }
            };
            _ = writeln!(chart, "    n{position}{shape}");
        }

        for Edge { from, to, kind, .. } in &self.edges {
            let arrow = if matches!(kind, EdgeKind::Receives | EdgeKind::Sends) {
                "-->"
            } else {
                "-.->"
            };
            _ = writeln!(chart, "    n{from} {arrow} n{to}");
        }

        chart
    }
}

/// Escapes every character that Mermaid could interpret as markup. Names are untrusted, because
/// another program can choose a name through `JMSReplyTo`.
fn escape(name: &str) -> String {
    let mut escaped = String::new();
    for character in name.chars() {
        if character.is_alphanumeric() || " ._-/".contains(character) {
            escaped.push(character);
        } else {
            _ = write!(escaped, "#{};", u32::from(character));
        }
    }
    escaped
}
