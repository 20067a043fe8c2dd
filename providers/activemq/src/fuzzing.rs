//! The entry point of the fuzz target.

use bytes::Bytes;

use crate::codec::conversion::ConversionLimits;
use crate::codec::{FrameDecoder, Structure, Version, WireFormat};

const LIMITS: ConversionLimits = ConversionLimits { memory: 1 << 20 };

/// Splits the input into frames, then decodes, converts and re-encodes each frame. The first input
/// byte selects the wire format.
///
/// # Panics
/// Panics if a decoded structure does not round-trip through the codec.
pub fn fuzz(bytes: &[u8]) {
    let Some((choice, sent)) = bytes.split_first() else {
        return;
    };
    let version =
        Version::negotiate(9 + i32::from(choice % 4)).expect("versions 9 to 12 are supported");
    let format = WireFormat {
        version,
        stack_traces: choice & 0x80 != 0,
        maximum_frame_size: 1 << 20,
    };
    let mut frames = FrameDecoder::new(format.maximum_frame_size);
    frames.buffer_mut().extend_from_slice(sent);
    while let Ok(Some(frame)) = frames.next_frame() {
        if let Ok(Some(structure)) = format.decode(&frame) {
            convert(&structure);
            assert_round_trip(format, structure);
        }
    }
}

fn convert(structure: &Structure) {
    match structure {
        Structure::Message(message) => drop(message.to_core(LIMITS)),
        Structure::MessageDispatch(dispatch) => drop(dispatch.to_core(LIMITS)),
        Structure::WireFormatInfo(info) => drop(info.properties()),
        _ => {}
    }
}

fn assert_round_trip(format: WireFormat, structure: Structure) {
    let mut written = Vec::new();
    format
        .encode(&structure, &mut written)
        .expect("a decoded structure should encode");
    let again = format.decode(&Bytes::from(written).slice(4..));
    assert_eq!(again, Ok(Some(structure)));
}
