//! The JSON representation of a message, which the admin API, the console and the test kit share.

mod letter;
mod message;
mod value;

pub use letter::{DeadLetterBundle, DeadLetterFile};
pub use message::{BodyData, InvalidMessage, MessageData};
pub use value::TypedValue;
