//! Tests of the STOMP, WebSocket, REST, XMPP and `auto://` acceptors, with clients that write raw bytes.

mod ajax;
mod clients;
mod fuzzing;
mod listening;
mod login;
mod memory;
mod rest;
mod server;
mod stomp;
mod websocket;
mod wsn;
mod xmpp;
