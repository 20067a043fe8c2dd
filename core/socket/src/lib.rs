//! The socket I/O that both ends of a connection need.
//!
//! A [`Reader`] owns the read buffer and the inactivity timeout. A [`Writer`] batches writes and
//! schedules heartbeats. A client needs nothing else. A broker also limits the memory of its
//! writers with an [`OutputBudget`].

mod budget;
mod detect;
mod error;
mod limits;
mod reader;
mod timer;
mod writer;

pub use budget::{OutputBudget, OutputMeter};
pub use detect::detect_protocol;
pub use error::{BUFFERED_BYTES_SETTING, Error};
pub use limits::{SMALL_FRAME_BYTES, UNMETERED_BYTES, metered};
pub use reader::{IdleTimeout, ReadEvent, ReadHalf, Reader};
pub use writer::{WriteEvent, WriteHalf, Writer};
