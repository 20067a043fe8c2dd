use super::{Encoder, FrameDecoder, RawFrame, Version};

fn decode(input: &[u8]) -> RawFrame {
    FrameDecoder::new(1_024)
        .next_frame(&mut input.into())
        .unwrap()
        .unwrap()
}

#[test]
fn header_escape_rules_depend_on_the_stomp_version() {
    for (version, written, expected) in [
        (Version::V1_0, r" a\c\t ", Some(r"a\c\t")),
        (Version::V1_1, r" a\c\n\\:", Some(" a:\n\\:")),
        (Version::V1_1, r"\r", Some(r"\r")),
        (Version::V1_2, r"\r", Some("\r")),
        (Version::V1_2, r"\t", Some(r"\t")),
        (Version::V1_2, r"a\", Some(r"a\")),
    ] {
        let raw = decode(format!("\r\n\nSEND\r\nh:{written}\r\nh:second\r\n\r\n\0").as_bytes());
        assert_eq!(
            raw.parse(version)
                .ok()
                .as_ref()
                .and_then(|frame| frame.get("h")),
            expected,
            "{written}"
        );
    }
}

#[test]
fn header_cannot_inject_lines_or_frames_in_any_version() {
    for (version, expected) in [
        (Version::V1_0, "a\\cb::\\\\n\r\u{fffd}"),
        (Version::V1_1, "a\\cb:\\c\\\\\\n\r\u{fffd}"),
        (Version::V1_2, "a\\cb:\\c\\\\\\n\\r\u{fffd}"),
    ] {
        let mut encoder = Encoder::new();
        encoder.version = version;
        encoder
            .frame("MESSAGE")
            .header("a:b", ":\\\n\r\0")
            .finish(b"");
        assert_eq!(
            String::from_utf8(encoder.buffer).unwrap(),
            format!("MESSAGE\n{expected}\n\n\0\n")
        );
    }
}

#[test]
fn body_ends_at_the_first_nul_unless_the_frame_has_a_content_length_header() {
    assert_eq!(
        decode(b"SEND\n\na\0b\0").parse(Version::V1_2).unwrap().body,
        b"a"
    );
    let raw = decode(b"SEND\ncontent-length:3\ncontent-length:1\n\na\0b\0");
    assert_eq!(raw.parse(Version::V1_2).unwrap().body, b"a\0b");
}

#[test]
fn surplus_nul_after_a_frame_is_skipped() {
    assert_eq!(
        decode(b"\0\nSEND\n\na\0")
            .parse(Version::V1_0)
            .unwrap()
            .body,
        b"a"
    );
}
