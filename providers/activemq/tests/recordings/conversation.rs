//! Tests against recorded traffic between an ActiveMQ client and broker.

use std::collections::BTreeSet;

use corriere_activemq::conversion::ConversionLimits;
use corriere_activemq::negotiation::WireFormatOptions;
use corriere_activemq::structures::{JavaException, Message, MessageKind, Throwable};
use corriere_activemq::{FrameDecoder, Structure, WireFormat};
use corriere_core::{Body, DeliveryMode, Destination};

use crate::files;

fn conversation() -> Vec<(bool, Structure)> {
    let format = WireFormat {
        stack_traces: true,
        ..WireFormat::default()
    };
    let frames = files::frames("conversation-v12.txt");
    let read = frames.iter().map(|recording| {
        let structure = format
            .decode(&recording.frame)
            .unwrap()
            .expect("recording has no null commands");
        (recording.label == ">", structure)
    });
    read.collect()
}

fn messages(structures: Vec<(bool, Structure)>) -> impl Iterator<Item = Message> {
    structures
        .into_iter()
        .filter_map(|(_, structure)| match structure {
            Structure::Message(message) => Some(*message),
            Structure::MessageDispatch(dispatch) => dispatch.message.map(|message| *message),
            _ => None,
        })
}

#[test]
fn negotiation_succeeds_with_wire_format_info_recorded_from_activemq() {
    let mut clients = 0;
    for (from_client, structure) in conversation() {
        let Structure::WireFormatInfo(info) = structure else {
            continue;
        };
        let negotiated = WireFormatOptions::default().negotiate(&info).unwrap();
        assert_eq!(negotiated.format.version.number(), 12);
        assert!(negotiated.maximum_inactivity.is_some());
        if from_client {
            clients += 1;
            assert_eq!(negotiated.host(), Some("127.0.0.1"));
        }
    }
    assert!(clients > 0);
}

#[test]
fn recorded_messages_survive_conversion_to_core_messages_and_back() {
    let mut seen = BTreeSet::new();
    for message in messages(conversation()) {
        let converted = message.to_core(ConversionLimits::default()).unwrap();
        seen.insert((converted.body().kind(), message.compressed));
        let round_tripped = Message::from_core(&converted).unwrap();
        assert_eq!(
            (
                round_tripped.kind,
                &round_tripped.message_id.as_ref().unwrap().producer_id
            ),
            (
                message.kind,
                &message.message_id.as_ref().unwrap().producer_id
            )
        );
        let decoded = round_tripped.to_core(ConversionLimits::default());
        assert_eq!(decoded, Ok(converted));
    }

    for kind in ["text", "bytes", "map", "stream", "object"] {
        assert!(
            seen.contains(&(kind, false)) && seen.contains(&(kind, true)),
            "{kind}: {seen:?}"
        );
    }
    assert!(seen.contains(&("no body", false)));
}

#[test]
fn decoded_headers_and_properties_match_the_values_sent_by_the_java_client() {
    let message = messages(conversation())
        .find(|message| message.kind == MessageKind::Text && message.correlation_id.is_some())
        .expect("recording should contain the message");
    let message = message.to_core(ConversionLimits::default()).unwrap();
    assert_eq!(message.as_text(), Ok(Some("text")));
    assert_eq!(message.property("boolean"), Ok(Some(true)));
    assert_eq!(message.property("byte"), Ok(Some(1_i8)));
    assert_eq!(message.property("short"), Ok(Some(2_i16)));
    assert_eq!(message.property("int"), Ok(Some(3)));
    assert_eq!(message.property("long"), Ok(Some(4_i64)));
    assert_eq!(message.property("float"), Ok(Some(5.5_f32)));
    assert_eq!(message.property("double"), Ok(Some(6.5)));
    assert_eq!(message.property("string"), Ok(Some("é".to_owned())));
    assert_eq!(
        message.property("JMSXGroupID"),
        Ok(Some("group".to_owned()))
    );
    assert_eq!(message.properties().len(), 9);

    let headers = message.headers();
    assert_eq!(
        headers.destination.as_ref().unwrap().to_string(),
        "queue://orders"
    );
    assert_eq!(headers.delivery_mode, DeliveryMode::Persistent);
    assert_eq!((headers.priority.level(), headers.expiration), (8, None));
    assert_eq!(headers.correlation_id.as_deref(), Some("correlation"));
    assert_eq!(headers.message_type.as_deref(), Some("type"));
    assert!(
        headers
            .reply_to
            .as_ref()
            .is_some_and(Destination::is_temporary)
    );
    assert!(
        headers
            .message_id
            .as_ref()
            .unwrap()
            .to_string()
            .starts_with("ID:host-")
    );
    assert!(headers.timestamp.0 > 1_600_000_000_000);
}

#[test]
fn dead_letter_recorded_from_activemq_includes_its_failure_cause() {
    let mut counts = BTreeSet::new();
    let mut dead = None;
    for (_, structure) in conversation() {
        let Structure::MessageDispatch(dispatch) = structure else {
            continue;
        };
        let Some(message) = dispatch.to_core(ConversionLimits::default()).unwrap() else {
            continue;
        };
        counts.insert(message.headers().delivery_count);
        if let Some(cause) = message
            .property::<String>("dlqDeliveryFailureCause")
            .unwrap()
        {
            let unmapped = dispatch.message.as_ref().unwrap().unmapped_fields();
            assert!(unmapped.contains(&"original_destination"), "{unmapped:?}");
            dead = Some((cause, message));
        }
    }

    // The Java client redelivers locally after a rollback, so the broker dispatches each message
    // once.
    assert_eq!(counts, BTreeSet::from([1]));
    let (cause, message) = dead.expect("recording should contain a dead letter");
    assert_eq!(message.body(), &Body::text("poison"));
    assert!(cause.contains("redelivery"), "{cause}");
}

#[test]
fn broker_exception_classes_are_recognised() {
    let exceptions: Vec<_> = conversation()
        .into_iter()
        .filter_map(|(_, structure)| match structure {
            Structure::ExceptionResponse(response) => response.exception,
            _ => None,
        })
        .collect();
    let found: Vec<_> = exceptions.iter().filter_map(Throwable::exception).collect();
    assert_eq!(found, [JavaException::InvalidClientId, JavaException::Xa]);
    assert_eq!(exceptions[1].xa_error_code(), Some(-4));
    assert!(
        exceptions
            .iter()
            .all(|exception| !exception.stack_trace.is_empty())
    );
}

#[test]
fn decoder_splits_a_recorded_byte_stream_into_the_original_frames() {
    let mut stream = Vec::new();
    let recorded = files::frames("conversation-v12.txt");
    for recording in &recorded {
        stream.extend_from_slice(&u32::try_from(recording.frame.len()).unwrap().to_be_bytes());
        stream.extend_from_slice(&recording.frame);
    }
    let mut frames = FrameDecoder::new(1 << 20);
    let mut found = Vec::new();
    for part in stream.chunks(1_000) {
        frames.reserve(1_000);
        frames.buffer_mut().extend_from_slice(part);
        while let Some(frame) = frames.next_frame().unwrap() {
            found.push(frame);
        }
    }
    assert!(!frames.has_partial_frame());
    assert!(recorded.iter().map(|recording| &recording.frame).eq(&found));
}
