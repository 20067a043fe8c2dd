//! An HTTP server that answers with JSON from a closure. The Kafka provider's tests include this
//! file too.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;

use serde_json::Value;

/// The parts of a request that the tests look at.
#[derive(Debug, Default)]
pub struct Request {
    /// The method, such as `GET`.
    pub method: String,
    /// The path, without the query.
    pub path: String,
    /// The query, without the question mark.
    pub query: String,
    /// The value of the header `Authorization`, or an empty string.
    pub authorization: String,
    /// The body.
    pub body: String,
}

/// Passes each connection to `serve`, until the process ends. Returns the port on 127.0.0.1.
pub fn listen(serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(stream));
        }
    });
    port
}

/// Answers one request with a status and a body. If `respond` returns `None`, the connection closes
/// without an answer.
///
/// # Errors
/// Fails if the client has closed the connection.
pub fn answer(
    stream: impl Read + Write,
    respond: impl FnOnce(&Request) -> Option<(u16, Value)>,
) -> io::Result<()> {
    let (mut reader, mut request, mut length) = (BufReader::new(stream), Request::default(), 0);
    for line in reader.by_ref().lines() {
        let line = line?;
        let Some((first, rest)) = line.split_once(' ') else {
            break;
        };
        if request.method.is_empty() {
            first.clone_into(&mut request.method);
            let target = rest.split(' ').next().unwrap();
            let (path, query) = target.split_once('?').unwrap_or((target, ""));
            path.clone_into(&mut request.path);
            query.clone_into(&mut request.query);
        } else if first.eq_ignore_ascii_case("authorization:") {
            rest.clone_into(&mut request.authorization);
        } else if first.eq_ignore_ascii_case("content-length:") {
            length = rest.parse().unwrap();
        }
    }

    reader
        .by_ref()
        .take(length)
        .read_to_string(&mut request.body)?;
    let Some((status, body)) = respond(&request) else {
        return Ok(());
    };

    let (mut stream, body) = (reader.into_inner(), body.to_string());
    let head = format!(
        "HTTP/1.1 {status} Stub\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes())?;
    stream.flush()
}
