//! Turns a handler's return value into a reply that is ready to send.

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use corriere_core::client::{Output, OwnedSession};
use corriere_core::internal::{
    ConnectionFactoryInternals, DeliveryInternals, MessageInternals, PropertiesInternals,
};
use corriere_core::message::GROUP_ID;
use corriere_core::panic::catch_panic_sync;
use corriere_core::provider::Capability;
use corriere_core::{Delivery, Destination, DiscardReason, Message, Session};
use corriere_templates::internal::DestinationRefInternals;
use corriere_templates::telemetry::SendObservation;

use crate::listener::{ListenerError, OutgoingReply};
use crate::listener_container::failure::ReplyError;
use crate::listener_container::state::Shared;
use crate::listener_container::state::window::SentReply;

/// Addresses a reply, runs the send middleware and sets the headers. Returns `None` if nothing is
/// left to send.
pub(crate) fn prepare(
    shared: &Shared,
    session: &OwnedSession,
    delivery: &Delivery,
    reply: OutgoingReply,
) -> Result<Option<(Output, SentReply)>, ListenerError> {
    let OutgoingReply {
        message: mut reply,
        destination,
        options,
        unresolved,
    } = reply;
    let chosen =
        destination.map(|destination| destination.resolve(&*shared.settings.destination_resolver));
    let chosen = chosen
        .transpose()
        .map_err(|error| ListenerError::dead_letter(format!("cannot send reply: {error}")))?;

    let request = delivery.headers();
    let Some(destination) = chosen
        .as_ref()
        .or(request.reply_to.as_ref())
        .or(shared.settings.send_to.as_ref())
    else {
        DiscardReason::UnroutableReply.count(1);
        // Warn only once: this is a configuration problem, not specific to this request.
        if !shared
            .statistics
            .has_warned_about_reply
            .swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                listener = shared.listener.id,
                "dropping reply: the request has no JMSReplyTo and the listener has no `send_to`"
            );
        }
        return Ok(None);
    };

    let mut destination = Cow::Borrowed(destination);
    if let Some(unresolved) = unresolved {
        if let Some(error) = unresolved.non_jms_property
            && shared.settings.factory.profile().restricts_property_names
        {
            return Err(ListenerError::dead_letter(error));
        }
        let resolver = &*shared.settings.destination_resolver;
        unresolved
            .settings
            .write_reply_to(&mut reply, resolver)
            .map_err(ListenerError::dead_letter)?;
        destination = unresolved
            .settings
            .route(destination)
            .map_err(ListenerError::dead_letter)?;
    }
    let destination = &*destination;

    catch_panic_sync(|| {
        shared
            .settings
            .converter
            .adapt_reply(delivery.message(), &mut reply);
    })
    .map_err(|panic| ListenerError::dead_letter(format!("message converter panicked: {panic}")))?;
    let request_id = || request.jms_message_id().map(Into::into);
    let headers = reply.headers_mut();
    headers.correlation_id = headers
        .correlation_id
        .take()
        .or_else(|| request.correlation_id.clone())
        .or_else(request_id);

    let is_answer = request.reply_to.as_ref() == Some(destination);
    if is_answer && !is_addressable(session.session(), destination) {
        // The request's sender has chosen the reply address, so running the handler again would not
        // help.
        DiscardReason::UnroutableReply.count(1);
        tracing::warn!(listener = shared.listener.id, %destination, "dropping reply: the broker cannot send to the request's JMSReplyTo");
        return Ok(None);
    }

    if shared.settings.options.inherit_group && !is_answer {
        inherit_group(session.session(), delivery.message(), &mut reply);
    }

    let span = shared.settings.send_chain.run(destination, &mut reply)?;
    let mut observation = SendObservation::start(span, destination, &reply);
    match session.prepare_reply(
        destination,
        reply,
        &options.or(&shared.settings.reply_options),
    ) {
        Ok((id, Some(output))) => {
            observation.note_reply(&id);
            let sent = SentReply {
                observation,
                id,
                rejection: None,
                is_input_settled: delivery.is_settled(),
            };
            Ok(Some((output, sent)))
        }
        Ok((id, None)) => {
            observation.finish(&Ok(id));
            Ok(None)
        }
        Err(error) => {
            observation.finish(&Err(error.clone()));
            Err(ReplyError(error).into())
        }
    }
}

/// Returns `false` if the broker would refuse every send to `reply_to` because of the destination's
/// name.
fn is_addressable(session: &Session, reply_to: &Destination) -> bool {
    if reply_to.is_temporary() && !reply_to.is_composite() {
        return true;
    }
    if reply_to.members().any(|member| member.is_wildcard()) {
        return false;
    }
    let provider = session.connection().factory().provider();
    !provider.is_ok_and(|provider| provider.check_destination(reply_to, None).is_err())
}

/// Copies the message group of `input` to `output`, so that the listener that receives the outputs
/// also handles them in order.
fn inherit_group(session: &Session, input: &Message, output: &mut Message) {
    let Some(group) = input.properties().get(GROUP_ID) else {
        return;
    };
    let has_own = output.properties().get(GROUP_ID).is_some();
    // Another client can set a group even if the broker does not support groups. The provider would
    // then reject an output that inherited the group.
    if !has_own
        && session
            .connection()
            .capabilities()
            .has(Capability::MessageGroups)
    {
        output
            .properties_mut_unchecked()
            .set_unchecked(GROUP_ID, group.clone());
    }
}
