//! Grants permissions on the shared node. `rdkafka` has no such request, and Kafka's own tool would
//! start another JVM.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::BufMut;

use crate::support::SERVER;

/// The key and the version of `CreateAcls`.
const CREATE_ACLS: (i16, i16) = (30, 1);
const ALLOW: i8 = 3;

/// Grants `user` a permission such as `READ topic orders`. A name that ends with `*` is a prefix.
/// The node applies it before any topic that is created afterwards.
pub(crate) fn grant(user: &str, permission: &str) {
    let [operation, kind, name] = Vec::from_iter(permission.split(' '))[..] else {
        panic!("{permission}")
    };
    let code = |codes: &[(&str, i8)], word: &str| {
        codes.iter().find(|(known, _)| *known == word).unwrap().1
    };
    let mut request = Vec::new();
    request.put_i16(CREATE_ACLS.0);
    request.put_i16(CREATE_ACLS.1);
    // The correlation id, the client id, and the number of entries.
    request.put_i32(0);
    put_string(&mut request, "tests");
    request.put_i32(1);
    request.put_i8(code(&[("topic", 2), ("group", 3)], kind));
    put_string(&mut request, name.trim_end_matches('*'));
    request.put_i8(if name.ends_with('*') { 4 } else { 3 });
    put_string(&mut request, &format!("User:{user}"));
    put_string(&mut request, "*");
    request.put_i8(code(
        &[
            ("READ", 3),
            ("WRITE", 4),
            ("CREATE", 5),
            ("DELETE", 6),
            ("DESCRIBE", 8),
        ],
        operation,
    ));
    request.put_i8(ALLOW);

    let mut socket = TcpStream::connect(SERVER.kafka.servers()).unwrap();
    socket
        .write_all(&[&(request.len() as u32).to_be_bytes()[..], &request].concat())
        .unwrap();
    // The length, the correlation id, the throttle time and the number of results precede the error
    // code.
    let mut response = [0; 18];
    socket.read_exact(&mut response).unwrap();
    assert_eq!(
        response[16..],
        [0, 0],
        "Kafka refused to grant {permission}"
    );
}

fn put_string(buffer: &mut Vec<u8>, text: &str) {
    buffer.put_i16(text.len() as i16);
    buffer.put_slice(text.as_bytes());
}
