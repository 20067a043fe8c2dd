//! Encodes AMQP 1.0 values and frames, for clients that share no code with the acceptor.

pub(crate) type Encoded = Vec<u8>;

pub(crate) fn null() -> Encoded {
    vec![0x40]
}

pub(crate) fn boolean(value: bool) -> Encoded {
    vec![if value { 0x41 } else { 0x42 }]
}

pub(crate) fn uint(value: u32) -> Encoded {
    [&[0x70][..], &value.to_be_bytes()].concat()
}

fn sized(code: u8, content: &[u8]) -> Encoded {
    [&[code][..], &(content.len() as u32).to_be_bytes(), content].concat()
}

pub(crate) fn binary(value: &[u8]) -> Encoded {
    sized(0xb0, value)
}

pub(crate) fn string(value: &str) -> Encoded {
    sized(0xb1, value.as_bytes())
}

pub(crate) fn symbol(value: &str) -> Encoded {
    sized(0xb3, value.as_bytes())
}

pub(crate) fn compound(code: u8, count: usize, items: &[u8]) -> Encoded {
    sized(code, &[&(count as u32).to_be_bytes()[..], items].concat())
}

pub(crate) fn described(descriptor: u8, value: &[u8]) -> Encoded {
    [&[0, 0x53, descriptor][..], value].concat()
}

pub(crate) fn composite(descriptor: u8, fields: &[Encoded]) -> Encoded {
    described(descriptor, &compound(0xd0, fields.len(), &fields.concat()))
}

/// Builds a frame. `kind` is 0 for AMQP and 1 for SASL.
pub(crate) fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [
        &(body.len() as u32 + 8).to_be_bytes()[..],
        &[2, kind, 0, 0],
        body,
    ]
    .concat()
}
