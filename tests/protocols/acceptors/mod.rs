//! Tests of the STOMP, WebSocket, REST, XMPP and `auto://` acceptors, with clients that write raw
//! bytes.

mod ajax;
pub(crate) mod clients;
mod encodings;
mod fuzzing;
mod listening;
mod login;
mod memory;
mod rest;
mod server;
mod stomp;
mod websocket;
mod wsn;
pub(crate) mod xmpp;
