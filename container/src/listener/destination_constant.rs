//! Compile-time checks for a constant that `#[jms_listener]` uses as a destination.
//!
//! The checks are inherent methods because the generated code calls them in a constant expression,
//! where trait methods are not available.

use corriere_templates::{Queue, Topic};

use super::{Batch, Payload, Reply};

/// Wraps the constant that is given as the `queue`, `topic` or `send_to` argument of
/// `#[jms_listener]`. The constant is a typed queue, a typed topic or a destination name.
#[derive(Clone, Copy, Debug)]
pub struct DestinationConstant<D>(pub D);

/// A handler argument that is valid for a destination with payloads of type `T`.
///
/// Implement `PayloadOf<T>` for your own payload extractor to use it with typed destinations.
#[diagnostic::on_unimplemented(
    message = "the listener takes `{Self}`, but its destination carries `{T}`",
    label = "change this type to `{T}`, or listen to another destination"
)]
pub trait PayloadOf<T, const IS_PAYLOAD: bool = true> {}

/// A handler return type that is valid for a destination that expects replies of type `T`.
///
/// `REPLIES` is `false` for a handler that never replies, such as one that returns `()`. There is
/// no reply type to check in that case, so every type implements `ReplyOf<T, false>`.
#[diagnostic::on_unimplemented(
    message = "the listener returns `{Self}`, but the typed destination expects `{T}`",
    label = "return `{T}`, which may be wrapped in `Reply`, `Option` and `Result`",
    note = "the expected type is the payload of `send_to` or, without `send_to`, the `R` of the listener's `Queue<T, R>`"
)]
pub trait ReplyOf<T, const REPLIES: bool = true> {}

#[diagnostic::do_not_recommend]
impl<A, T> PayloadOf<T, false> for A {}

#[diagnostic::do_not_recommend]
impl<R, T> ReplyOf<T, false> for R {}

macro_rules! payloads {
    ($($type:ty),*) => {$(
        #[diagnostic::do_not_recommend]
        impl<T> PayloadOf<T> for $type {}
    )*};
}

payloads!(
    T,
    Option<T>,
    Payload<T>,
    Payload<Option<T>>,
    Batch<T>,
    Batch<Option<T>>
);
#[cfg(feature = "validation")]
payloads!(super::Valid<T>, super::Valid<Option<T>>);

macro_rules! replies {
    ($($type:ty),*) => {$(
        #[diagnostic::do_not_recommend]
        impl<T> ReplyOf<T> for $type {}

        #[diagnostic::do_not_recommend]
        impl<T, E> ReplyOf<T> for Result<$type, E> {}
    )*};
}

replies!(T, Option<T>, Reply<T>, Option<Reply<T>>);

macro_rules! typed_constant {
    ($kind:ident, $is_topic:literal, $wrong_key:literal) => {
        impl<T, R> DestinationConstant<$kind<T, R>> {
            /// Returns the destination's logical name.
            pub const fn name(self) -> &'static str {
                self.0.name()
            }

            /// Returns whether the destination is a topic.
            pub const fn is_topic(self) -> bool {
                $is_topic
            }

            /// Asserts that `#[jms_listener]` was given a queue constant for `queue = …`, or a
            /// topic constant for `topic = …`.
            #[track_caller]
            pub const fn check_kind(self, is_topic: bool) -> Self {
                assert!(is_topic == self.is_topic(), $wrong_key);
                self
            }

            /// Checks at compile time that the handler argument `A` is compatible with this
            /// destination's payload type.
            pub const fn check_received<A: PayloadOf<T, IS_PAYLOAD>, const IS_PAYLOAD: bool>(
                self,
            ) -> Self {
                self
            }

            /// Checks at compile time that the handler's return type `O` matches the reply type
            /// that this destination declares.
            pub const fn check_reply<O: ReplyOf<R, REPLIES>, const REPLIES: bool>(self) -> Self {
                self
            }

            /// Checks at compile time that the handler's return type `O` matches the payload type
            /// of this `send_to` destination.
            pub const fn check_sent<O: ReplyOf<T, REPLIES>, const REPLIES: bool>(self) -> Self {
                self
            }
        }
    };
}

typed_constant!(
    Queue,
    false,
    "this constant is a `Queue`; write `queue = …` instead of `topic = …`"
);
typed_constant!(
    Topic,
    true,
    "this constant is a `Topic`; write `topic = …` instead of `queue = …`"
);

#[expect(
    missing_docs,
    reason = "a name has the same methods as a typed destination, and passes every check"
)]
impl DestinationConstant<&'static str> {
    pub const fn name(self) -> &'static str {
        self.0
    }

    pub const fn is_topic(self) -> bool {
        false
    }

    pub const fn check_kind(self, _is_topic: bool) -> Self {
        self
    }

    pub const fn check_received<A, const IS_PAYLOAD: bool>(self) -> Self {
        self
    }

    pub const fn check_reply<O, const REPLIES: bool>(self) -> Self {
        self
    }

    pub const fn check_sent<O, const REPLIES: bool>(self) -> Self {
        self
    }
}
