//! Truncates and corrupts recorded frames, and checks that decoding neither panics nor allocates
//! too much memory.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

#[path = "../recordings/files.rs"]
mod files;

use std::io::Write;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use corriere_activemq::conversion::ConversionLimits;
use corriere_activemq::structures::{Message, MessageKind};
use corriere_activemq::{Structure, WireFormat};
use flate2::Compression;
use flate2::write::ZlibEncoder;
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;
/// Each test holds this lock, because memory use is measured for the whole process.
static MEASURING: Mutex<()> = Mutex::new(());

/// The number of bytes that the decoder may allocate per input byte, in addition to the fixed
/// allowance `BASE_BYTES`.
const MAX_EXPANSION: usize = 40;
const BASE_BYTES: usize = 16 * 1024;

/// The memory limit for converting messages. Peak use can exceed it while a growing buffer is
/// reallocated.
const LIMITS: ConversionLimits = ConversionLimits { memory: 64 * 1024 };

#[test]
fn decoding_corrupt_frames_neither_panics_nor_over_allocates() {
    let _alone = MEASURING.lock().unwrap_or_else(PoisonError::into_inner);
    let tried = corrupt_recordings(5);
    assert!(tried > 15_000, "only {tried} frames were tested");
    check_declared_lengths();
    check_expansion_limits();
}

#[test]
#[ignore = "repeats a smaller test at scale; run `cargo xtask interop`"]
fn corruption_at_every_offset_neither_panics_nor_over_allocates() {
    let _alone = MEASURING.lock().unwrap_or_else(PoisonError::into_inner);
    let tried = corrupt_recordings(1);
    assert!(tried > 100_000, "only {tried} frames were tested");
}

/// Corrupts the recorded frames at one in `stride` offsets. Returns the number of corrupt frames.
fn corrupt_recordings(stride: usize) -> u64 {
    let mut tried = 0;
    let mut first = 0;
    for (file, format) in files::all() {
        for recording in files::frames(&file) {
            let origin = format!("{file}, {}", recording.label);
            // Large frames consist mostly of one long string, so sampling them is enough.
            let step = recording.frame.len() / 2_000 + 1;
            // Frames share their layout, so each one starts at another offset.
            first = (first + 1) % stride;
            for offset in (first..recording.frame.len()).step_by(step * stride) {
                let whole = &recording.frame;
                check_frame(format, &whole.slice(..offset), &origin);
                for mask in [0xff, 0x01, 0x80] {
                    let mut flipped = whole.to_vec();
                    flipped[offset] ^= mask;
                    check_frame(format, &flipped.into(), &origin);
                    tried += 1;
                }
            }
        }
    }
    tried
}

fn check_frame(format: WireFormat, frame: &Bytes, origin: &str) {
    let (structure, allocated) = measure_peak(|| format.decode(frame));
    assert!(
        allocated <= MAX_EXPANSION * frame.len() + BASE_BYTES,
        "{origin}: {allocated} bytes for {frame:x?}"
    );

    let Ok(Some(structure)) = structure else {
        return;
    };
    // Any frame that decodes must round-trip.
    let mut bytes = Vec::new();
    format.encode(&structure, &mut bytes).unwrap();
    assert_eq!(
        format.decode(&Bytes::from(bytes).slice(4..)),
        Ok(Some(structure.clone())),
        "{origin}"
    );

    let (_, allocated) = measure_peak(|| convert(&structure));
    assert!(
        allocated <= 4 * LIMITS.memory + BASE_BYTES,
        "{origin}: {allocated} bytes for {frame:x?}"
    );
}

fn convert(structure: &Structure) {
    match structure {
        Structure::Message(message) => drop(message.to_core(LIMITS)),
        Structure::MessageDispatch(dispatch) => drop(dispatch.to_core(LIMITS)),
        Structure::WireFormatInfo(info) => drop(info.properties()),
        _ => {}
    }
}

/// Checks that a huge declared length does not cause a large allocation.
fn check_declared_lengths() {
    let format = WireFormat {
        stack_traces: true,
        ..WireFormat::default()
    };
    let frames: [&[u8]; 5] = [
        // A `WireFormatInfo` that declares a huge properties length.
        b"\x01ActiveMQ\0\0\0\x0c\x01\x7f\xff\xff\xff",
        // A `ConnectionControl` that declares a huge token length.
        b"\x12\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\x7f\xff\xff\xff",
        // A `DataArrayResponse` that declares a huge number of structures.
        b"\x21\0\0\0\0\0\0\0\0\0\x01\x7f\xff",
        // A `ConnectionError` whose exception declares a huge stack trace.
        b"\x10\0\0\0\0\0\x01\x01\0\0\0\x7f\xff",
        // A `ConnectionId` that declares a huge string length.
        b"\x78\x01\xff\xff",
    ];
    for frame in frames {
        let (result, allocated) = measure_peak(|| format.decode(&Bytes::from_static(frame)));
        assert!(
            result.is_err() && allocated < 1_024,
            "{allocated} bytes for {frame:x?}"
        );
    }
}

fn check_expansion_limits() {
    let nulls = Message {
        kind: MessageKind::Stream,
        content: Some(vec![0; 1 << 22].into()),
        ..Message::default()
    };
    let zeros = deflated_zeros(1 << 22);
    let length_prefixed = [&(1_u32 << 22).to_be_bytes()[..], &zeros].concat();
    let bomb = |kind, content: &[u8]| Message {
        kind,
        compressed: true,
        content: Some(Bytes::copy_from_slice(content)),
        ..Message::default()
    };
    let messages = [
        nulls,
        bomb(MessageKind::Stream, &zeros),
        bomb(MessageKind::Text, &zeros),
        bomb(MessageKind::Bytes, &length_prefixed),
    ];
    for message in messages {
        let (result, allocated) = measure_peak(|| message.to_core(LIMITS));
        assert!(
            result.is_err() && allocated < 5 * LIMITS.memory,
            "{allocated} bytes"
        );
    }
}

/// Returns `length` zero bytes compressed with zlib. The result is about 1000 times smaller than
/// the input.
fn deflated_zeros(length: usize) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&vec![0; length]).unwrap();
    encoder.finish().unwrap()
}

/// Runs `work` and returns its result and its peak additional memory use.
fn measure_peak<T>(work: impl FnOnce() -> T) -> (T, usize) {
    MEMORY.reset_peak_usage();
    let before = MEMORY.current_usage();
    let result = work();
    (result, MEMORY.peak_usage().saturating_sub(before))
}
