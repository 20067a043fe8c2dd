//! Detects a peer that speaks an unexpected protocol, so that the handshake error can name that
//! protocol.

/// The first four bytes of HTTP requests and responses. Longer method names are truncated, because
/// only four bytes may have been received when detection runs.
const HTTP_PREFIXES: &[&[u8]] = &[
    b"GET ", b"POST", b"PUT ", b"HEAD", b"OPTI", b"DELE", b"PATC", b"TRAC", b"HTTP",
];

/// Guesses the peer's protocol from its first bytes. Returns `None` if the protocol is not
/// recognised.
#[must_use]
pub fn detect_protocol(bytes: &[u8]) -> Option<&'static str> {
    // `CONNECT` is followed by a space in HTTP and by a newline in STOMP.
    if bytes.starts_with(b"CONNECT ") || HTTP_PREFIXES.iter().any(|start| bytes.starts_with(start))
    {
        return Some("HTTP");
    }
    if bytes.starts_with(b"CONN") || bytes.starts_with(b"STOM") {
        return Some("STOMP");
    }
    if bytes.starts_with(b"AMQP") {
        return Some("AMQP");
    }
    match bytes {
        // A TLS alert or handshake record.
        [0x15 | 0x16, 0x03, ..] => Some("TLS (`ssl://`)"),
        // An MQTT CONNECT packet: a 1 to 4 byte length, then the protocol name (`MQIsdp` before
        // 3.1.1).
        [0x10, rest @ ..] if has_mqtt_name(rest) => Some("MQTT"),
        _ => None,
    }
}

fn has_mqtt_name(packet: &[u8]) -> bool {
    let head = packet.get(..12).unwrap_or(packet);
    [&b"MQTT"[..], b"MQIsdp"]
        .iter()
        .any(|name| head.windows(name.len()).any(|window| window == *name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_protocol_from_first_bytes() {
        for (bytes, protocol) in [
            (&b"GET / HTTP/1.1\r\n\r\n"[..], Some("HTTP")),
            (b"CONNECT host:61616 HTTP/1.1\r\n", Some("HTTP")),
            (b"HTTP/1.1 400 Bad Request\r\n", Some("HTTP")),
            (
                b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
                Some("TLS (`ssl://`)"),
            ),
            (b"\x15\x03\x01\x00\x02\x02\x46", Some("TLS (`ssl://`)")),
            (b"CONNECT\naccept-version:1.2\n\n\0", Some("STOMP")),
            (b"STOMP\r\naccept-version:1.2\r\n\r\n\0", Some("STOMP")),
            (
                b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00",
                Some("MQTT"),
            ),
            (
                b"\x10\x80\x01\x00\x06MQIsdp\x03\x02\x00\x3c\x00\x00",
                Some("MQTT"),
            ),
            (b"AMQP\x00\x01\x00\x00", Some("AMQP")),
            (b"AMQP\x03\x01\x00\x00", Some("AMQP")),
            (b"\x10\x00\x00\x00\x01", None),
            (b"\x00\x00\x01\x00\x01ActiveMQ", None),
            (b"SSH-2.0-OpenSSH_9.2\r\n", None),
            (b"", None),
        ] {
            assert_eq!(detect_protocol(bytes), protocol, "{bytes:?}");
        }
    }
}
