//! Tests of the STOMP, WebSocket, REST and `auto://` acceptors, with clients that write raw bytes.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod clients;
mod fuzzing;
mod listening;
mod login;
mod memory;
mod rest;
mod server;
mod stomp;
mod websocket;
