//! The entry point of the fuzz target.

use bytes::BytesMut;
use corriere_core::{Destination, Timestamp};
use fe2o3_amqp_types::sasl::SaslInit;

use crate::codec::{Encoded, Frame, FrameKind, Output, deserialize};
use crate::message;

/// Decodes `data` as a sequence of frames, as a frame body and as a message.
///
/// # Panics
/// Panics if the acceptor accepts a message and then cannot decode its own encoding of that
/// message.
pub fn fuzz(data: &[u8]) {
    let mut input = BytesMut::from(data);
    while let Ok(Some(frame)) = Frame::split(&mut input, FrameKind::Amqp) {
        decode_frame(&frame);
    }
    decode_frame(&Frame {
        channel: 0,
        body: data.into(),
    });
    let _ = Encoded::read(&mut &*data).and_then(deserialize::<SaslInit>);
    forward_message(data);
}

fn decode_frame(frame: &Frame) {
    if let Ok((performative, payload)) = frame.performative() {
        // Responses repeat parts of the request, so the encoder also sees untrusted values.
        let _ = Output::new().performative(frame.channel, &performative);
        forward_message(payload);
    }
}

fn forward_message(bytes: &[u8]) {
    let (target, now) = (Destination::queue("fuzz").ok(), Timestamp(1));
    let Ok(received) = message::decode(bytes, target.as_ref(), now) else {
        return;
    };
    let mut encoded = Vec::new();
    message::encode(&mut encoded, &received, 1, now, true);
    let forwarded =
        message::decode(&encoded, target.as_ref(), now).expect("the encoding should be valid");
    assert_eq!(forwarded.body(), received.body());
}
