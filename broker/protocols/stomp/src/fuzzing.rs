//! The entry point of the fuzz target. The first input byte selects the version and the read size.

use bytes::BytesMut;

use crate::codec::{Encoder, FrameDecoder, RawFrame, Version, first_frame};
use crate::message;

/// Decodes STOMP frames and converts them to messages.
///
/// # Panics
/// Panics if the frames depend on how the input is divided into reads, or if a message does not
/// survive encoding and decoding.
pub fn fuzz(data: &[u8]) {
    let Some((&choice, input)) = data.split_first() else {
        return;
    };
    let frames = split(input, usize::MAX);
    assert_eq!(frames, split(input, usize::from(choice / 3) + 1));

    for raw in frames {
        let version = Version::ALL[usize::from(choice % 3)];
        let Ok(message) = raw.parse(version).and_then(|frame| message::decode(&frame)) else {
            continue;
        };
        let mut encoder = Encoder::new();
        encoder.version = Version::V1_2;
        message::encode(encoder.frame("MESSAGE"), &message, 1);
        assert_eq!(
            first_frame(&encoder.buffer),
            encoder.buffer.strip_suffix(b"\n")
        );
        // The added headers and escapes can push a large frame over the limits.
        if raw.size() < 2_000 {
            let [raw] = &split(&encoder.buffer, usize::MAX)[..] else {
                panic!("expected exactly one frame")
            };
            let again = raw
                .parse(Version::V1_2)
                .and_then(|frame| message::decode(&frame));
            let again = again.expect("an encoded message should decode");
            assert_eq!(
                (again.headers(), again.properties()),
                (message.headers(), message.properties())
            );
            assert_eq!(again.body().kind(), message.body().kind());
        }
    }
}

fn split(input: &[u8], read_bytes: usize) -> Vec<RawFrame> {
    let (mut decoder, mut buffer, mut frames) =
        (FrameDecoder::new(1 << 20), BytesMut::new(), Vec::new());
    for chunk in input.chunks(read_bytes) {
        buffer.extend_from_slice(chunk);
        while let Some(result) = decoder.next_frame(&mut buffer).transpose() {
            let Ok(frame) = result else { return frames };
            frames.push(frame);
        }
    }
    frames
}
