//! Tests decoding and re-encoding of every recorded structure in every supported OpenWire version.

use corriere_activemq::conversion::ConversionLimits;
use corriere_activemq::structures::Message;
use corriere_activemq::{Structure, WireFormat};

use crate::{expected, expected_messages, files};

#[test]
fn recorded_structures_decode_to_expected_values() {
    for (file, format) in files::all()
        .into_iter()
        .filter(|(file, _)| file.starts_with("structures"))
    {
        let mut expected = expected::all(format);
        expected.extend(expected_messages::all(format));
        let recorded = files::frames(&file);
        for recording in &recorded {
            let found = expected
                .iter()
                .position(|(label, _)| *label == recording.label);
            let (label, structure) =
                expected.swap_remove(found.unwrap_or_else(|| panic!("{}", recording.label)));
            assert_eq!(
                format.decode(&recording.frame),
                Ok(Some(structure)),
                "{file}, {label}"
            );
        }
        let left: Vec<_> = expected.iter().map(|(label, _)| label).collect();
        assert!(left.is_empty(), "{file} is missing {left:?}");
    }
}

#[test]
fn decoding_and_encoding_a_recorded_frame_reproduces_the_original_bytes() {
    for (file, format) in files::all() {
        for recording in files::frames(&file) {
            let structure = format
                .decode(&recording.frame)
                .unwrap_or_else(|error| panic!("{file}: {error}"));
            let mut bytes = Vec::new();
            format
                .encode(
                    &structure.expect("recording has no null commands"),
                    &mut bytes,
                )
                .unwrap();
            assert_eq!(bytes[4..], recording.frame, "{file}, {}", recording.label);
        }
    }
}

/// Maps with several entries are compared after decoding instead of byte for byte, because Java
/// writes map entries in an unspecified order.
#[test]
fn recorded_message_bodies_round_trip_through_the_core_message_type() {
    let format = WireFormat::default();
    for (label, body) in expected_messages::bodies() {
        for suffix in ["", "-compressed"] {
            let message = recorded(format, &format!("{label}{suffix}"));
            let converted = message.to_core(ConversionLimits::default()).unwrap();
            assert_eq!(converted.body(), &body, "{label}{suffix}");
            let round_tripped = Message::from_core(&converted).unwrap();
            assert!(!round_tripped.compressed && round_tripped.kind == message.kind);
            assert_eq!(
                round_tripped.content,
                recorded(format, label).content,
                "{label}{suffix}"
            );
        }
    }

    let values = recorded(format, "MapMessage-values");
    let converted = values.to_core(ConversionLimits::default()).unwrap();
    expected_messages::check_values(&converted);
    let round_tripped = Message::from_core(&converted)
        .unwrap()
        .to_core(ConversionLimits::default());
    assert_eq!(round_tripped, Ok(converted));
}

fn recorded(format: WireFormat, label: &str) -> Message {
    let frames = files::frames("structures-v12.txt");
    let frame = &frames
        .iter()
        .find(|recording| recording.label == label)
        .expect("recording should contain the label")
        .frame;
    match format.decode(frame) {
        Ok(Some(Structure::Message(message))) => *message,
        other => panic!("{label}: {other:?}"),
    }
}
