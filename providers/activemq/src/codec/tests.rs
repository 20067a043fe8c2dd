//! Round-trip and error tests for all structures in all supported versions.

use bytes::Bytes;
use proptest::prelude::*;

use crate::codec::error::{DecodeErrorKind, EncodeErrorKind};
use crate::codec::loose::Nested;
use crate::codec::sample::Source;
use crate::codec::structures::{
    BrokerInfo, BrokerSubscriptionInfo, ConnectionId, ConsumerInfo, DataResponse, KeepAliveInfo,
    Message, MessageDispatch, MessageId, RemoveInfo, SessionId, Throwable,
};
use crate::codec::{Structure, Version, WireFormat};

fn formats() -> impl Iterator<Item = WireFormat> {
    Version::all().flat_map(|version| {
        [false, true].map(|stack_traces| WireFormat {
            version,
            stack_traces,
            ..WireFormat::default()
        })
    })
}

fn encoded(format: WireFormat, structure: &Structure) -> Bytes {
    let mut bytes = Vec::new();
    format.encode(structure, &mut bytes).unwrap();
    assert_eq!(
        bytes[..4],
        u32::try_from(bytes.len() - 4).unwrap().to_be_bytes()
    );
    Bytes::from(bytes).slice(4..)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_structures_round_trip(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        for format in formats() {
            let sample = Structure::sample_any(&mut Source::new(bytes.clone(), format));
            let frame = encoded(format, &sample);
            prop_assert_eq!(format.decode(&frame), Ok(Some(sample)));
        }
    }

    #[test]
    fn decoding_a_truncated_frame_fails(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        for format in formats() {
            let sample = Structure::sample_any(&mut Source::new(bytes.clone(), format));
            let frame = encoded(format, &sample);
            for length in 0..frame.len() {
                let error = format.decode(&frame.slice(..length)).unwrap_err();
                prop_assert!(error.offset <= length, "{error}");
            }
        }
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes: Vec<u8>) {
        for format in formats() {
            let _ = format.decode(&Bytes::from(bytes.clone()));
        }
    }
}

/// The property test may miss some structure types, so this test covers each type explicitly.
#[test]
fn every_type_round_trips_in_every_version() {
    for format in formats() {
        for picked in 0..=255_u8 {
            for filling in [0, 1, 3, 77, 255] {
                let bytes = [vec![picked], vec![filling; 300]].concat();
                let sample = Structure::sample_any(&mut Source::new(bytes, format));
                assert_eq!(format.decode(&encoded(format, &sample)), Ok(Some(sample)));
            }
        }
    }
}

/// The expected bytes are written by hand, so that the test does not depend on the encoder that it
/// checks.
#[test]
fn encoding_matches_known_bytes() {
    let session = |response_required| {
        let session_id = SessionId {
            connection_id: "ID:h-1:1".into(),
            value: -1,
        };
        Structure::from(crate::structures::SessionInfo {
            command_id: 258,
            response_required,
            session_id,
        })
    };
    let bytes = b"\x04\0\0\x01\x02\x01\x01\x79\x01\0\x08ID:h-1:1\xff\xff\xff\xff\xff\xff\xff\xff";
    for format in formats() {
        assert_eq!(encoded(format, &session(true)), &bytes[..]);
        assert_eq!(
            format.decode(&Bytes::from_static(bytes)),
            Ok(Some(session(true)))
        );
    }

    assert_eq!(
        WireFormat::default().decode(&Bytes::from_static(b"\0")),
        Ok(None),
        "the null command"
    );
}

#[test]
fn decode_error_reports_field_and_offset() {
    let id = MessageId {
        producer_id: Some("ID:h-1:1:1:1".parse().unwrap()),
        ..MessageId::default()
    };
    let message = Message {
        message_id: Some(id),
        ..Message::default()
    };
    let dispatch = MessageDispatch {
        message: Some(Box::new(message)),
        ..MessageDispatch::default()
    };
    let format = WireFormat::default();
    let frame = encoded(format, &dispatch.into());
    let at = frame
        .windows(4)
        .position(|window| window == b"ID:h")
        .unwrap();
    let mut corrupt = frame.to_vec();
    corrupt[at] = 0xff;
    let error = format.decode(&corrupt.into()).unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "MessageDispatch.message.message_id.producer_id.connection_id, byte {at}: invalid \
             modified UTF-8"
        )
    );

    let error = format.decode(&Bytes::new()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "frame, byte 0: unexpected end of input: need 1 bytes, have 0"
    );
}

#[test]
fn malformed_frames_report_specific_errors() {
    let format = WireFormat::default();
    let error_kind =
        |bytes: &'static [u8]| format.decode(&Bytes::from_static(bytes)).unwrap_err().kind;
    assert_eq!(
        error_kind(b"\x0d"),
        DecodeErrorKind::UnknownType { data_type: 13 }
    );
    assert_eq!(
        error_kind(b"\xff"),
        DecodeErrorKind::UnknownType { data_type: 255 }
    );
    assert_eq!(
        error_kind(b"\x04\0\0\0\0\0\x01\x78"),
        DecodeErrorKind::UnexpectedType {
            found: 0x78,
            expected: "SessionId"
        }
    );
    assert_eq!(error_kind(b"\x04\0\0\0\0\0\0"), DecodeErrorKind::Null);
    assert_eq!(
        error_kind(b"\x04\0\0\0\0\x02"),
        DecodeErrorKind::Flag { byte: 2 }
    );
    assert_eq!(
        error_kind(b"\x0a\0\0\0\0\0\0"),
        DecodeErrorKind::Trailing { remaining: 1 }
    );
    assert_eq!(
        error_kind(b"\0\0"),
        DecodeErrorKind::Trailing { remaining: 1 }
    );
    assert_eq!(
        error_kind(b"\x07\0\0\0\0\0\0\0\x08"),
        DecodeErrorKind::Code {
            code: 8,
            expected: "transaction operation"
        }
    );
    assert_eq!(
        error_kind(b"\x01ActiveXX\0\0\0\x0c\0"),
        DecodeErrorKind::Magic
    );
}

#[test]
fn data_structure_is_rejected_if_it_was_introduced_in_a_later_protocol_version() {
    let info = Structure::from(BrokerSubscriptionInfo::default());
    let newest = WireFormat::default();
    let frame = encoded(newest, &info);
    let older = WireFormat {
        version: Version::negotiate(11).unwrap(),
        ..newest
    };
    let error_kind = older.encode(&info, &mut Vec::new()).unwrap_err().kind;
    assert_eq!(
        error_kind,
        EncodeErrorKind::Version {
            version: older.version
        }
    );
    assert_eq!(
        older.decode(&frame).unwrap_err().kind,
        DecodeErrorKind::UnknownType { data_type: 92 }
    );
}

#[test]
fn nesting_depth_is_limited() {
    let format = WireFormat {
        stack_traces: true,
        ..WireFormat::default()
    };
    let mut nested = Structure::from(KeepAliveInfo::default());
    for depth in 0..=16 {
        assert_eq!(
            format.decode(&encoded(format, &nested)),
            Ok(Some(nested.clone())),
            "{depth} deep"
        );
        nested = DataResponse {
            data: Some(nested),
            ..DataResponse::default()
        }
        .into();
    }

    let error_kind = format.encode(&nested, &mut Vec::new()).unwrap_err().kind;
    assert_eq!(error_kind, EncodeErrorKind::TooDeep { maximum: 16 });
    // A hostile peer can send frames that this encoder rejects: here, deeply nested
    // `DataResponse`s.
    let forged = Bytes::from(b"\x20\0\0\0\0\0\0\0\0\0\x01".repeat(100_000));
    assert_eq!(
        format.decode(&forged).unwrap_err().kind,
        DecodeErrorKind::TooDeep { maximum: 16 }
    );

    // Deeply nested `BrokerInfo` peers.
    let peers = b"\x02\0\0\0\0\0\0\0\x01\0\x01\x01".repeat(100_000);
    assert_eq!(
        format.decode(&Bytes::from(peers)).unwrap_err().kind,
        DecodeErrorKind::TooDeep { maximum: 16 }
    );

    // A `ConnectionError` with a very long cause chain.
    let causes = [
        b"\x10\0\0\0\0\0".to_vec(),
        b"\x01\x01\0\0\0\0\0".repeat(100_000),
    ]
    .concat();
    assert_eq!(
        format.decode(&causes.into()).unwrap_err().kind,
        DecodeErrorKind::TooDeep { maximum: 64 }
    );

    let chain = |length| {
        let cause = (0..length).fold(None, |cause, _| {
            Some(Box::new(Throwable {
                cause,
                ..Throwable::default()
            }))
        });
        let exception = Some(Throwable {
            cause,
            ..Throwable::default()
        });
        Structure::from(crate::structures::ConnectionError {
            exception,
            ..Default::default()
        })
    };
    assert_eq!(
        format.decode(&encoded(format, &chain(64))),
        Ok(Some(chain(64)))
    );
    assert!(format.encode(&chain(65), &mut Vec::new()).is_err());
}

#[test]
fn failed_encode_leaves_buffer_unchanged() {
    let format = WireFormat {
        maximum_frame_size: 70_000,
        ..WireFormat::default()
    };
    let mut target = b"before".to_vec();
    let mut error_kind = |structure: Structure| {
        let error = format.encode(&structure, &mut target).unwrap_err();
        assert_eq!(target, b"before");
        (error.path(), error.kind)
    };
    let long = ConsumerInfo {
        selector: Some("a".repeat(65_536).into()),
        ..ConsumerInfo::default()
    };
    assert_eq!(
        error_kind(long.into()),
        (
            "ConsumerInfo.selector".to_owned(),
            EncodeErrorKind::Text { length: 65_536 }
        )
    );

    let many = BrokerInfo {
        peer_broker_infos: Some(vec![BrokerInfo::default(); 32_768]),
        ..Default::default()
    };
    let length = EncodeErrorKind::Length {
        length: 32_768,
        maximum: 32_767,
    };
    assert_eq!(
        error_kind(many.into()),
        ("BrokerInfo.peer_broker_infos".to_owned(), length)
    );

    let large = Message {
        content: Some(vec![0; 70_000].into()),
        ..Message::default()
    };
    let (path, size) = error_kind(large.into());
    assert!(
        matches!(
            size,
            EncodeErrorKind::Frame {
                maximum: 70_000,
                ..
            }
        ) && path == "Message",
        "{path}"
    );
}

#[test]
fn edge_case_strings_round_trip() {
    let format = WireFormat::default();
    for text in [
        "a".repeat(65_535),
        "\0".repeat(32_767),
        "😀".repeat(10_922),
        String::new(),
    ] {
        let id = Structure::from(ConnectionId { value: text.into() });
        assert_eq!(format.decode(&encoded(format, &id)), Ok(Some(id)));
    }
}

#[test]
fn only_commands_have_a_command_id_and_a_response_required_flag() {
    let object_id = Some(
        ConnectionId {
            value: "ID:1".into(),
        }
        .into(),
    );
    let mut remove = Structure::from(RemoveInfo {
        object_id,
        response_required: true,
        ..Default::default()
    });
    remove.set_command_id(9);
    assert_eq!(
        (
            remove.command_id(),
            remove.response_required(),
            remove.name()
        ),
        (Some(9), true, "RemoveInfo")
    );

    let mut message = Structure::from(Message::default());
    message.set_command_id(3);
    assert_eq!(
        (message.command_id(), message.response_required()),
        (Some(3), false)
    );

    let mut id = Structure::from(ConnectionId {
        value: "ID:1".into(),
    });
    id.set_command_id(3);
    assert_eq!((id.command_id(), id.response_required()), (None, false));
}
