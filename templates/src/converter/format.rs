//! What a built-in converter implements, in addition to [`MessageConverter`].
//!
//! The methods of [`MessageConverter`] erase the payload's type, which costs a dynamic call for
//! each field. The methods of [`Format`] are generic instead. See `dispatch.rs` for the choice
//! between them.
//!
//! [`MessageConverter`]: super::MessageConverter

use corriere_core::Message;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserializer, Serialize};

use super::{ConversionError, Visit};

/// A built-in format of message bodies. Its errors need no path, because the caller adds one.
pub(super) trait Format {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError>;

    /// Fills `target` from the whole body of `message`.
    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError>;
}

/// The place into which a value is deserialised. It can be filled again after a failure.
pub(super) trait Target {
    fn fill<'de, D: Deserializer<'de>>(&mut self, deserializer: D) -> Result<(), D::Error>;

    /// Returns the place itself if it is for a `Vec<u8>`, which serde would fill byte by byte.
    fn as_byte_vector(&mut self) -> Option<&mut Option<Vec<u8>>> {
        None
    }
}

impl<T: DeserializeOwned> Target for Option<T> {
    fn fill<'de, D: Deserializer<'de>>(&mut self, deserializer: D) -> Result<(), D::Error> {
        *self = Some(T::deserialize(deserializer)?);
        Ok(())
    }

    fn as_byte_vector(&mut self) -> Option<&mut Option<Vec<u8>>> {
        castaway::cast!(self, &mut Option<Vec<u8>>).ok()
    }
}

impl Target for Visit<'_> {
    fn fill<'de, D: Deserializer<'de>>(&mut self, deserializer: D) -> Result<(), D::Error> {
        self(&mut <dyn erased_serde::Deserializer<'_>>::erase(
            deserializer,
        ))
        .map_err(D::Error::custom)
    }
}
