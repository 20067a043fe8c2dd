//! Serves the flow diagram of the running service, as JSON and as a Mermaid chart.

use std::collections::HashMap;

use axum::{Extension, Json};
use corriere_container::internal::{
    ListenerContainerInspectionInternals, ListenerContainerInternals,
};
use corriere_container::listener_container::ListenerContainer;
use serde_json::{Value, json};

use super::{WithService, listeners};
use crate::graph::{Graph, Member, Node, Traffic};
use crate::instances::Instances;
use crate::service::Service;

pub(super) async fn flow(Extension(service): WithService) -> Json<Value> {
    let counts = service.counts().await;
    let instances = service.instances().await;
    let containers = service.registry.all();
    let members = members(&service, &instances, &containers);
    let mut graph = observed_graph(&service, &containers, &members);

    // Collect the listeners of each node, because the page computes a node's statistics from them.
    let mut listeners_of: HashMap<Node, Vec<&str>> = HashMap::new();
    for member in &members {
        let id = member.listener.id;
        let node = member.node();
        for input in member.settings.destination.members() {
            listeners_of
                .entry(Node::Destination(input))
                .or_default()
                .push(id);
        }
        if counts
            .dead_letters_of(id)
            .is_some_and(|amount| amount.count > 0)
        {
            graph.add_dead_letters(&node);
            listeners_of
                .entry(Node::DeadLetters(Box::new(node.clone())))
                .or_default()
                .push(id);
        }
        listeners_of.entry(node).or_default().push(id);
    }

    let describe = |node: &Node| {
        let listeners = listeners_of.get(node).map_or_default(Vec::as_slice);
        json!({ "kind": node.kind(), "name": node.name(), "listeners": listeners })
    };
    let summaries: Vec<_> = containers
        .iter()
        .map(|it| listeners::summary(&service, &counts, &instances, it))
        .collect();
    Json(json!({
        "nodes": graph.nodes.iter().map(describe).collect::<Vec<_>>(),
        "edges": graph.edges,
        "listeners": summaries,
        "unconsumed": counts.unconsumed,
    }))
}

pub(super) async fn mermaid(Extension(service): WithService) -> String {
    let instances = service.instances().await;
    let containers = service.registry.all();
    observed_graph(
        &service,
        &containers,
        &members(&service, &instances, &containers),
    )
    .to_mermaid()
}

fn members<'a>(
    service: &Service,
    instances: &Instances,
    containers: &'a [ListenerContainer],
) -> Vec<Member<'a>> {
    let member = |container: &'a ListenerContainer| {
        let totals = listeners::Totals::of(service, instances, container);
        Member {
            listener: container.listener(),
            settings: container.settings(),
            is_job: container.settings().job.is_some(),
            received: Traffic {
                total: totals.handled + totals.failed,
                per_s: totals.handled_per_s + totals.failed_per_s,
            },
        }
    };
    containers.iter().map(member).collect()
}

/// Returns the declared flow with the sends that this process has made.
fn observed_graph(
    service: &Service,
    containers: &[ListenerContainer],
    members: &[Member<'_>],
) -> Graph {
    let mut graph = Graph::of(members);
    let ids = containers
        .iter()
        .map(|container| container.container_id().number());
    let senders: HashMap<u64, Node> = ids.zip(members.iter().map(Member::node)).collect();

    let meters = service.meters.lock();
    for (index, route) in service.sends.routes() {
        let sender = match route.sender {
            Some(container) => senders.get(&container.number()),
            None => Some(&Node::Application),
        };
        // A listener that has been unregistered has no node.
        if let Some(sender) = sender {
            let traffic = Traffic {
                total: route.sent(),
                per_s: meters.route_rate(index),
            };
            graph.add_send(sender, &route.destination, traffic);
        }
    }

    graph.add_routes();
    graph
}
