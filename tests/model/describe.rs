//! Formats the state machine's inputs and effects for the trace that is printed when a test fails.

use corriere_broker::machine::{AdminRequest, Batch, Effects, Input};
use corriere_broker_store::StoreOperation;
use corriere_core::provider::Command;
use corriere_tests::model::id_of;

/// Appends a description of each effect to `log`. Success responses to client requests are omitted.
pub(crate) fn effects(effects: &Effects, log: &mut Vec<String>) {
    for Batch { id, operations, .. } in &effects.store {
        let operations: Vec<_> = operations.iter().map(describe_operation).collect();
        log.push(format!("    store {}: {}", id.0, operations.join(", ")));
    }
    for (connection, event) in &effects.notifications {
        log.push(format!("    c{} receives {event:?}", connection.0));
    }

    for (connection, batch) in &effects.deliveries {
        for dispatch in batch {
            log.push(format!(
                "    c{} s{} gets {} as #{} epoch {} count {}",
                connection.0,
                dispatch.subscription,
                id_of(&dispatch.message),
                dispatch.number,
                dispatch.epoch,
                dispatch.delivery_count
            ));
        }
    }

    for (connection, subscription) in &effects.browse_ends {
        log.push(format!(
            "    c{} s{subscription} receives end of browse",
            connection.0
        ));
    }

    for (request_id, outcome) in &effects.admin_results {
        log.push(format!("    t{}: {outcome:?}", request_id.0));
    }
    for (request_id, outcome) in effects
        .confirmations
        .iter()
        .filter(|(_, outcome)| outcome.is_err())
    {
        log.push(format!("    t{}: {outcome:?}", request_id.0));
    }
}

/// Formats an input to the broker engine as a single line of text.
pub(crate) fn input(input: &Input) -> String {
    match input {
        Input::Command {
            connection,
            request_id,
            command,
        } => {
            let command = match command {
                Command::Send(send) => {
                    let headers = send.message.headers();
                    format!(
                        "send {} to {:?} priority {} {:?} size {} expires {:?} in {:?}",
                        id_of(&send.message),
                        headers.destination,
                        headers.priority.level(),
                        headers.delivery_mode,
                        send.message.size(),
                        headers
                            .expiration
                            .map(|expiration| expiration.0 % 1_000_000),
                        send.transaction.as_ref().map(ToString::to_string)
                    )
                }
                Command::Acknowledge(ack) => format!(
                    "ack s{} {}..={} {:?} in {:?}",
                    ack.subscription,
                    ack.first,
                    ack.last,
                    ack.kind,
                    ack.transaction.as_ref().map(ToString::to_string)
                ),
                Command::OpenSubscription(subscribe) => format!(
                    "subscribe s{} in session {} to {:?} {:?} {:?} no_local {} {:?}",
                    subscribe.subscription,
                    subscribe.session,
                    subscribe.destination,
                    subscribe.kind.durable_name(),
                    subscribe.credit,
                    subscribe.no_local,
                    subscribe.redelivery
                ),
                other => format!("{other:?}"),
            };
            format!("c{} t{} {command}", connection.0, request_id.0)
        }
        Input::Admin {
            request_id,
            request: AdminRequest::Apply(request),
        } => {
            let messages: Vec<_> = request
                .messages
                .iter()
                .map(|(_, message)| id_of(message).to_string())
                .collect();
            format!(
                "t{} {:?} of {:?}: {messages:?}",
                request_id.0, request.action, request.source
            )
        }
        other => format!("{other:?}"),
    }
}

fn describe_operation(operation: &StoreOperation) -> String {
    match operation {
        StoreOperation::Append {
            recipients,
            message,
            transaction,
            ..
        } => {
            let suffix = if transaction.is_some() {
                " (transacted)"
            } else {
                ""
            };
            let names = recipients.iter().map(|to| match &to.subscription {
                Some(name) => format!("{name} on {}", to.destination),
                None => to.destination.to_string(),
            });
            format!(
                "append {} to {}{suffix}",
                id_of(message),
                Vec::from_iter(names).join(", ")
            )
        }
        other => format!("{other:?}"),
    }
}
