//! The network layer that all of the broker's wire protocols share.
//!
//! A [`Network`] holds the broker-wide state: connection and memory limits, users and certificates. A
//! [`Listener`] binds one URL, enforces the limits, terminates TLS and passes each [`Stream`] to a
//! [`Protocol`]. The protocol reads the client's credentials and calls [`Client::connect`], which
//! authenticates the client and returns a provider connection that authorizes every command. A protocol
//! therefore only translates between its frames and the provider SPI.
//!
//! The `security` feature adds users and permissions, and the `tls` feature adds TLS.

mod bind_error;
mod client;
mod descriptors;
mod detect;
mod frame_budget;
mod listen_url;
mod listener;
mod network;
mod protocol;
mod registry;
#[cfg(feature = "security")]
pub mod security;
mod stream;
#[cfg(feature = "tls")]
pub mod tls;
mod user_id;

pub use bind_error::{BindError, describe_bind_error};
pub use client::{Client, shutdown_requested};
pub use descriptors::raise_descriptor_limit;
pub use detect::detect_protocol;
pub use frame_budget::{FrameBudget, FrameReservation, SMALL_FRAME_BYTES};
pub use listen_url::ListenUrl;
pub use listener::Listener;
pub use network::{Network, NetworkOptions};
pub use protocol::{ListenOptions, Protocol};
pub use registry::Registration;
pub use stream::{ReadHalf, Stream, WriteHalf};
pub use user_id::set_user_id;
