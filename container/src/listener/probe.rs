//! Compile-time probes that `#[jms_listener]` uses to test whether a type implements a trait.
//!
//! Each probe is an inherent constant with a trait bound. If the bound does not hold, the compiler
//! falls back to a trait constant of the same name. A probe therefore compiles for any type, so an
//! unsupported type does not cause a second compiler error here. Probes inspect types rather than
//! names, so they also work with type aliases.

use std::marker::PhantomData;

use super::{FromDelivery, returned, via};
use crate::beans::BeanRequest;

/// Compile-time probe that classifies an argument type.
#[derive(Debug)]
pub struct Probe<T>(PhantomData<T>);

impl<T: FromDelivery<via::Body>> Probe<T> {
    /// Whether the type is a deserializable payload.
    pub const IS_BODY: bool = T::IS_PAYLOAD;
}

impl<T: FromDelivery<via::Context>> Probe<T> {
    /// Whether the type is extracted from the delivery context.
    pub const IS_CONTEXT: bool = true;

    /// Whether an argument of this type consumes the message payload.
    pub const IS_PAYLOAD: bool = T::IS_PAYLOAD;

    /// Whether the argument receives a batch of messages instead of a single message.
    pub const IS_BATCH: bool = T::IS_BATCH;

    /// Whether the argument's value depends on a single message.
    pub const DESCRIBES_ONE_MESSAGE: bool = T::DESCRIBES_ONE_MESSAGE;

    /// The beans that the extractor requires.
    pub const BEANS: &'static [BeanRequest] = T::BEANS;

    /// Whether a handler can acknowledge its message through the argument.
    pub const CAN_ACKNOWLEDGE: bool = T::CAN_ACKNOWLEDGE;
}

/// Provides the default `IS_BODY` constant for [`Probe`]. The compiler uses it if the argument type
/// is not a deserializable payload.
pub trait NoBody {
    /// Always `false`, because the type cannot be deserialized from the message body.
    const IS_BODY: bool = false;
}

/// The fallback constants for [`Probe`], which apply if the argument type is not extracted from the
/// delivery context.
pub trait NoContext {
    /// Always `false`, because the type is not extracted from the delivery context.
    const IS_CONTEXT: bool = false;

    /// Always `false`, because the type is not an extractor such as `Payload<T>`.
    const IS_PAYLOAD: bool = false;

    /// Always `false`, because the type is not an extractor such as `Batch<T>`.
    const IS_BATCH: bool = false;

    /// Always `false`, because a second payload has an error message of its own.
    const DESCRIBES_ONE_MESSAGE: bool = false;

    /// Always empty, because the type requires no beans.
    const BEANS: &'static [BeanRequest] = &[];

    /// Always `false`, because a payload has no access to its delivery.
    const CAN_ACKNOWLEDGE: bool = false;
}

impl<T> NoBody for Probe<T> {}
impl<T> NoContext for Probe<T> {}

/// Detects at compile time whether the return type `T` is a `Result`.
#[derive(Debug)]
pub struct Returns<T>(PhantomData<T>);

impl<T, E> Returns<Result<T, E>> {
    /// Whether the type is a `Result`.
    pub const IS_RESULT: bool = true;
}

impl<E> Returns<Result<(), E>> {
    /// Always `false`, because a handler with this return type never replies.
    pub const REPLIES: bool = false;
}

impl Returns<()> {
    /// Always `false`, because a handler with this return type never replies.
    pub const REPLIES: bool = false;
}

impl<T, E> Returns<Option<Result<T, E>>> {
    /// Whether the return type contains a nested `Result`. Such a type is invalid because the inner
    /// error would be mistaken for a reply.
    pub const HIDES_AN_ERROR: bool = true;
}

/// Provides the default values of the [`Returns`] constants, for return types that do not define
/// their own.
pub trait PlainReturn {
    /// Whether the return type is a `Result`. Defaults to `false`.
    const IS_RESULT: bool = false;

    /// Whether the return type can carry a reply. Defaults to `true`.
    const REPLIES: bool = true;

    /// Whether the return type is an `Option<Result<T, E>>`, whose error would be mistaken for a
    /// reply. Defaults to `false`.
    const HIDES_AN_ERROR: bool = false;
}

impl<T> PlainReturn for Returns<T> {}

/// Encodes the [`Probe`] constants of an argument as a type, so that a trait can dispatch on them.
#[derive(Debug)]
pub enum ArgumentKind<const IS_CONTEXT: bool, const IS_BODY: bool> {}

/// Chooses how a handler argument is extracted, by mapping its [`ArgumentKind`] to the `Via` type
/// parameter of [`FromDelivery`].
pub trait SelectVia {
    /// The marker type that selects the `FromDelivery` implementation for the argument.
    type Via;
}

impl SelectVia for ArgumentKind<true, false> {
    type Via = via::Context;
}

// A type that is both a payload and a context argument is rejected by an assertion in the generated
// code. This impl only prevents a second compile error.
impl SelectVia for ArgumentKind<true, true> {
    type Via = via::Context;
}

impl SelectVia for ArgumentKind<false, true> {
    type Via = via::Body;
}

impl SelectVia for ArgumentKind<false, false> {
    type Via = Neither;
}

/// Marks an unsupported argument type. `FromDelivery` is not implemented for this marker, which
/// produces a clear compile error.
#[derive(Debug)]
pub enum Neither {}

/// Marker type that records whether a handler returns a `Result` (see [`Returns`]), so that a trait
/// can dispatch on it.
#[derive(Debug)]
pub enum ReturnKind<const IS_RESULT: bool> {}

/// Uses a handler's [`ReturnKind`] to select the marker type that determines which
/// [`IntoOutcome`](super::IntoOutcome) implementation applies.
pub trait SelectReturn {
    /// The marker type that selects the `IntoOutcome` implementation. The `Reply` parameter selects
    /// the [`IntoReply`](super::IntoReply) implementation in the same way.
    type Of<Reply>;
}

impl SelectReturn for ReturnKind<true> {
    type Of<Reply> = returned::Fallible<Reply>;
}

impl SelectReturn for ReturnKind<false> {
    type Of<Reply> = returned::Plain<Reply>;
}
