//! The entry point of the fuzz target. The first input byte selects the read size.

use bytes::BytesMut;
use corriere_core::xml::escape;

use crate::address::Address;
use crate::decoder::{Decoder, Frame};
use crate::encoder::max_escaped_bytes;
use crate::error::Result;

/// Decodes an XMPP stream, and escapes it as the text of a message.
///
/// # Panics
/// Panics if the frames depend on how the input is divided into reads, or if escaped text exceeds
/// its estimate.
pub fn fuzz(data: &[u8]) {
    let Some((&choice, input)) = data.split_first() else {
        return;
    };
    let frames = decode(input, usize::MAX);
    assert_eq!(frames, decode(input, usize::from(choice) + 1));
    for frame in frames {
        if let Ok(Frame::Open(markup) | Frame::Stanza(markup)) = &frame
            && let Ok(element) = markup.parse()
        {
            drop(
                Address::parse(element.attribute("", "to").unwrap_or_default()).topic("localhost"),
            );
        }
    }
    let text = String::from_utf8_lossy(input);
    assert!(escape(&text).len() <= max_escaped_bytes(&text));
}

/// Returns the frames in `input`, up to and including the first error.
pub(crate) fn decode(input: &[u8], read_bytes: usize) -> Vec<Result<Frame>> {
    let (mut decoder, mut buffer, mut frames) =
        (Decoder::new(1 << 20), BytesMut::new(), Vec::new());
    for chunk in input.chunks(read_bytes) {
        buffer.extend_from_slice(chunk);
        while let Some(frame) = decoder.next_frame(&mut buffer).transpose() {
            let is_fatal = frame.is_err();
            frames.push(frame);
            if is_fatal {
                return frames;
            }
        }
    }
    frames
}
