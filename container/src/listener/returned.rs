//! Marker types that select an [`IntoOutcome`](super::IntoOutcome) implementation.

use std::marker::PhantomData;

/// Marks a return type that is not a `Result`.
#[derive(Clone, Copy, Debug)]
pub struct Plain<Kind>(PhantomData<Kind>);

/// Marks a return type that is a `Result`.
#[derive(Clone, Copy, Debug)]
pub struct Fallible<Kind>(PhantomData<Kind>);

/// Marker type that records whether a handler's error type is `Send`.
#[derive(Clone, Copy, Debug)]
pub enum Error<const IS_SEND: bool> {}

/// Marker type for a handler whose reply is a plain serializable value.
#[derive(Clone, Copy, Debug)]
pub enum Value {}

/// Marker type for a handler that returns a [`Reply`](crate::listener::Reply) or a `Message` rather
/// than a plain payload.
#[derive(Clone, Copy, Debug)]
pub enum Decorated {}
