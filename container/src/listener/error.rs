//! Errors returned by message handlers, and what happens to a message when its handler fails.

use std::any::Any;
use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use corriere_core::text::error_chain;
use corriere_templates::{ConversionError, TemplateError};
use easy_ext::ext;

use super::ShuttingDown;
use crate::settlement::Disposition;

/// The minimum delay of a postponed message. A message can be postponed any number of times, so
/// without a delay its worker would run in a busy loop.
const MIN_POSTPONEMENT: Duration = Duration::from_millis(100);

/// How long a message is postponed if its schema is unavailable.
const SCHEMA_RETRY_DELAY: Duration = Duration::from_secs(1);

type DynError = dyn StdError + Send + Sync;

/// The underlying error: a boxed standard error, an `anyhow::Error` or an `eyre::Report`.
type Source = Box<dyn AsRef<DynError> + Send + Sync>;

/// A handler error, with a [`Disposition`] for the failed message.
///
/// The disposition says what happens to the message next. If a handler propagates an error with
/// `?`, the message is retried according to the listener's `redelivery` setting, by default six
/// times. If the last retry also fails, the message is *dead-lettered*, which means that it moves
/// to a dead-letter queue.
///
/// To choose another disposition, use one of this type's constructors or a method of
/// [`OrListenerError`].
///
/// ```
/// use corriere::prelude::*;
///
/// fn export_order(quantity: String) -> Result<(), ListenerError> {
///     // Invalid input fails on every attempt, so skip the retries.
///     let quantity = quantity.parse::<u32>().or_dead_letter()?;
///     if quantity == 0 {
///         return Err(ListenerError::discard("there is nothing to export"));
///     }
///
///     // An I/O error may be temporary. A plain `?` asks for a retry.
///     std::fs::write("export/latest.txt", quantity.to_string())?;
///     Ok(())
/// }
/// ```
///
/// The disposition is preserved when `?` converts this error to `anyhow::Error`, to
/// `Box<dyn Error>` or, with the `eyre` feature, to `eyre::Report`.
///
/// This type does not implement [`std::error::Error`], because doing so would conflict with the
/// blanket `From` implementation.
// The details are boxed to keep `Result<_, ListenerError>` small, because successful calls also
// move such results.
pub struct ListenerError(Box<Details>);

struct Details {
    disposition: Disposition,
    source: Source,
    condition: Option<Condition>,
    /// Whether the handler has succeeded, and its return value could not be turned into a reply.
    is_of_reply: bool,
}

/// A classification that an extension attaches to its error, because the container cannot infer the
/// classification from the error's type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Outage,
    Interruption,
    Duplicate,
    /// A recurring job must wait for its lease or for its store.
    JobWait,
}

impl ListenerError {
    /// Creates an error from `source`. `disposition` determines what happens to the failed message.
    #[must_use]
    pub fn new(disposition: Disposition, source: impl Into<Self>) -> Self {
        source.into().with_disposition(disposition)
    }

    /// Creates a transient error. The message is retried according to the destination's redelivery
    /// policy.
    #[must_use]
    pub fn redeliver(source: impl Into<Self>) -> Self {
        Self::new(Disposition::Redeliver { delay: None }, source)
    }

    /// Creates a transient error. The message is redelivered after `delay`. The failed delivery
    /// counts towards the redelivery limit.
    #[must_use]
    pub fn retry_after(delay: Duration, source: impl Into<Self>) -> Self {
        Self::new(Disposition::Redeliver { delay: Some(delay) }, source)
    }

    /// Creates an error that postpones the message without using up a delivery attempt.
    ///
    /// The message is delivered again after `delay`. A delay of less than 100 ms is raised to
    /// 100 ms. A batch is postponed as a whole.
    ///
    /// There is no limit on how often a message can be postponed. If the handler is waiting for
    /// something that may never happen, use [`retry_after`](Self::retry_after) instead.
    ///
    /// Postponing can change the order of messages.
    ///
    /// - If the message has a message group, only the later messages of that group wait. All other
    ///   messages can overtake it, even if the listener is exclusive or sets
    ///   `non_blocking = false`.
    /// - If the message has no group, other messages normally overtake it. To make the worker wait
    ///   for the message instead, set `non_blocking = false`. An exclusive listener waits by
    ///   default, and you can turn that off with `non_blocking = true`.
    ///
    /// If every message must wait, use [`rate_limited`](Self::rate_limited) instead.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// #[jms_listener(queue = "reports")]
    /// async fn on_upload(path: String) -> Result<(), ListenerError> {
    ///     if !std::fs::exists(&path)? {
    ///         return Err(ListenerError::postpone(
    ///             secs(30),
    ///             "the upload has not finished",
    ///         ));
    ///     }
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn postpone(delay: Duration, source: impl Into<Self>) -> Self {
        Self::new(
            Disposition::Postpone {
                delay: delay.max(MIN_POSTPONEMENT),
            },
            source,
        )
    }

    /// Creates an error that makes *every* message of the listener wait for `delay`.
    ///
    /// Use this error to back off when another service answers "429 Too Many Requests", for
    /// example.
    ///
    /// The listener starts no new messages until `delay` has passed, or for five minutes at most.
    /// This wait is called a *hold*. Handlers that are already running continue. The hold affects
    /// only this instance of the service, so other instances discover the rate limit on their own.
    ///
    /// If several handler calls return this error, their holds do not add up. Resuming the listener
    /// ends the holds. After three holds with no successful call in between, the listener's health
    /// is degraded.
    ///
    /// If the listener preserves its queue's order, a message without a message group keeps its
    /// place in the queue after this error. The message is handled again when the hold ends. In all
    /// other cases, the message is [postponed](Self::postpone) by `delay`.
    ///
    /// ```
    /// use corriere::prelude::*;
    ///
    /// /// Returns the seconds of a `Retry-After` header as its error.
    /// async fn call_sms_gateway(text: &str) -> Result<(), u64> {
    ///     Ok(())
    /// }
    ///
    /// #[jms_listener(queue = "texts", concurrency = "2-8")]
    /// async fn on_text(text: String) -> Result<(), ListenerError> {
    ///     let sent = call_sms_gateway(&text).await;
    ///     sent.map_err(|seconds| {
    ///         ListenerError::rate_limited(secs(seconds), "the gateway answered 429")
    ///     })
    /// }
    /// ```
    #[must_use]
    pub fn rate_limited(delay: Duration, reason: impl Into<Self>) -> Self {
        Self::new(
            Disposition::RateLimited {
                delay: delay.max(MIN_POSTPONEMENT),
            },
            reason,
        )
    }

    /// Creates a permanent error. The message moves to the dead-letter queue immediately, without
    /// being retried.
    #[must_use]
    pub fn dead_letter(source: impl Into<Self>) -> Self {
        Self::new(Disposition::DeadLetter, source)
    }

    /// Creates a permanent error whose text is meant for the sender of the message.
    ///
    /// The message is dead-lettered immediately. If the message is a request that was sent through
    /// a template, the sender's call fails with [`TemplateError::ResponderFailed`], which contains
    /// `reason`.
    ///
    /// The text of any other error is never revealed to the sender.
    #[must_use]
    pub fn reject(reason: impl Into<String>) -> Self {
        Self::dead_letter(Rejection(reason.into()))
    }

    /// Returns the text that was passed to [`reject`](Self::reject), if `reject` created this error
    /// or one of its causes.
    pub(crate) fn rejection(&self) -> Option<String> {
        let first: &(dyn StdError + 'static) = self.source();
        let mut causes = std::iter::successors(Some(first), |error| (*error).source());
        causes
            .find_map(|error| error.downcast_ref::<Rejection>())
            .map(|rejection| rejection.0.clone())
    }

    /// Creates an error that causes the message to be acknowledged and dropped.
    #[must_use]
    pub fn discard(source: impl Into<Self>) -> Self {
        Self::new(Disposition::Discard, source)
    }

    pub(crate) fn is_interruption(&self) -> bool {
        self.0.condition == Some(Condition::Interruption)
    }

    /// Returns the interruption of a call whose message the broker has taken back.
    pub(crate) fn message_lost() -> Self {
        Self::redeliver("the broker has taken the message back").into_interruption()
    }

    pub(crate) fn is_outage(&self) -> bool {
        self.0.condition == Some(Condition::Outage)
            && matches!(self.0.disposition, Disposition::Postpone { .. })
    }

    /// Creates the postponement of a recurring job that lacks its lease or its store.
    pub(crate) fn job_wait(delay: Duration, source: impl Into<Self>) -> Self {
        let mut error = Self::postpone(delay, source);
        error.0.condition = Some(Condition::JobWait);
        error
    }

    pub(crate) fn is_job_wait(&self) -> bool {
        self.0.condition == Some(Condition::JobWait)
    }

    /// Marks the error as a failure to turn a successful handler's return value into a reply.
    pub(crate) fn into_reply_error(mut self) -> Self {
        self.0.is_of_reply = true;
        self
    }

    pub(crate) fn is_of_reply(&self) -> bool {
        self.0.is_of_reply
    }

    pub(crate) fn is_duplicate(&self) -> bool {
        self.0.condition == Some(Condition::Duplicate)
    }

    /// Returns the action to take on the message that the handler failed to process.
    #[must_use]
    pub fn disposition(&self) -> Disposition {
        self.0.disposition
    }

    /// Returns the same error with a different disposition.
    #[must_use]
    pub fn with_disposition(mut self, disposition: Disposition) -> Self {
        self.0.disposition = disposition;
        self
    }

    /// Returns the underlying error.
    #[must_use]
    pub fn source(&self) -> &(dyn StdError + Send + Sync + 'static) {
        (*self.0.source).as_ref()
    }

    /// Formats the error and its causes on one line.
    #[must_use]
    pub fn chain(&self) -> String {
        error_chain(self.source())
    }
}

/// The methods of [`ListenerError`] that only Corriere's own crates call.
#[ext(ListenerErrorInternals)]
pub impl ListenerError {
    /// Marks the error as an outage of a resource that every message needs.
    ///
    /// The container treats the error as back pressure, provided that its disposition is to
    /// postpone the message.
    fn into_outage(mut self) -> Self {
        self.0.condition = Some(Condition::Outage);
        self
    }

    /// Creates the error for a failed conversion.
    ///
    /// Another attempt would normally fail in the same way, so the message is dead-lettered. If a
    /// schema is unavailable, the message is postponed instead.
    fn of_conversion(error: ConversionError) -> Self {
        if matches!(error, ConversionError::Unavailable { .. }) {
            return Self::postpone(SCHEMA_RETRY_DELAY, error).into_outage();
        }
        Self::dead_letter(error)
    }

    /// Marks the error as an interruption, which means that the handler call was stopped from
    /// outside, for example by a shutdown.
    ///
    /// The message is redelivered at once with the redelivered flag, and does not use up an
    /// attempt.
    fn into_interruption(mut self) -> Self {
        self.0.condition = Some(Condition::Interruption);
        self
    }

    /// Marks the error as the reason to skip a message that has already been processed.
    ///
    /// A single message is then acknowledged. A batch fails instead, so that the container retries
    /// smaller batches until it has isolated the duplicate.
    fn into_duplicate(mut self) -> Self {
        self.0.condition = Some(Condition::Duplicate);
        self
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Rejection(String);

/// Returns the disposition of the first [`ListenerError`] in the source chain of `error`. If the
/// chain contains none, the disposition is to redeliver.
fn disposition_of(error: &(dyn StdError + 'static)) -> Disposition {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    let wrapper = causes.find_map(|error| error.downcast_ref::<ErrorWrapper>());
    wrapper.map_or(Disposition::Redeliver { delay: None }, |wrapper| {
        wrapper.0.disposition()
    })
}

impl<E: Into<Box<DynError>> + 'static> From<E> for ListenerError {
    fn from(error: E) -> Self {
        let source = into_source(error);
        Self(Box::new(Details {
            disposition: disposition_of((*source).as_ref()),
            source,
            condition: None,
            is_of_reply: false,
        }))
    }
}

/// Converts `error` to a `Source`. An `anyhow::Error` or `eyre::Report` is stored as is, because
/// converting it to `Box<dyn Error>` would prevent downcasting. The container relies on downcasting
/// to find the disposition and to detect that the broker is full.
fn into_source<E: Into<Box<DynError>> + 'static>(error: E) -> Source {
    fn take<R: AsRef<DynError> + Send + Sync + 'static>(slot: &mut dyn Any) -> Option<Source> {
        Some(Box::new(slot.downcast_mut::<Option<R>>()?.take()?))
    }

    let mut slot = Some(error);
    let report = take::<anyhow::Error>(&mut slot);
    #[cfg(feature = "eyre")]
    let report = report.or_else(|| take::<eyre::Report>(&mut slot));
    report.unwrap_or_else(|| Box::new(slot.expect("the slot is emptied only for a report").into()))
}

/// Adapter that implements `std::error::Error` for a [`ListenerError`], so that the disposition
/// survives conversion to another error type.
#[derive(Debug)]
struct ErrorWrapper(ListenerError);

impl fmt::Display for ErrorWrapper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0.source())
    }
}

impl StdError for ErrorWrapper {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.0.source())
    }
}

impl From<ListenerError> for anyhow::Error {
    fn from(error: ListenerError) -> Self {
        ErrorWrapper(error).into()
    }
}

#[cfg(feature = "eyre")]
impl From<ListenerError> for eyre::Report {
    fn from(error: ListenerError) -> Self {
        ErrorWrapper(error).into()
    }
}

impl From<ListenerError> for Box<dyn StdError> {
    fn from(error: ListenerError) -> Self {
        ErrorWrapper(error).into()
    }
}

/// An error type that a handler can return: [`ListenerError`], any [`std::error::Error`], a boxed
/// error, `anyhow::Error`, `eyre::Report` or a string. `IS_SEND` indicates whether the type is
/// `Send`, and is inferred by the compiler.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a valid error type for a `#[jms_listener]` function",
    label = "expected `ListenerError`, `anyhow::Error`, `eyre::Report`, a boxed error or a `std::error::Error`",
    note = "implement `std::error::Error` for `{Self}`, for example with `thiserror`"
)]
pub trait IntoListenerError<const IS_SEND: bool> {
    /// Converts the error into a [`ListenerError`].
    fn into_listener_error(self) -> ListenerError;
}

#[diagnostic::do_not_recommend]
impl<E: Into<ListenerError>> IntoListenerError<true> for E {
    fn into_listener_error(self) -> ListenerError {
        self.into()
    }
}

#[diagnostic::do_not_recommend]
impl IntoListenerError<false> for Box<dyn StdError> {
    fn into_listener_error(self) -> ListenerError {
        // The box cannot move between threads. Keep the error types that the container inspects,
        // and reduce any other error to its text.
        if ShuttingDown::is_cause_of(&*self) {
            return ShuttingDown.into();
        }

        let known = self.downcast::<ErrorWrapper>().map(|wrapper| wrapper.0);
        known
            .or_else(|other| {
                other
                    .downcast::<TemplateError>()
                    .map(|error| (*error).into())
            })
            .or_else(|other| {
                other
                    .downcast::<corriere_core::JmsError>()
                    .map(|error| (*error).into())
            })
            .unwrap_or_else(|other| {
                ListenerError::new(disposition_of(&*other), error_chain(&*other))
            })
    }
}

impl fmt::Display for ListenerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.chain())
    }
}

impl fmt::Debug for ListenerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ListenerError")
            .field("disposition", &self.0.disposition)
            .field("source", &self.source())
            .finish()
    }
}

/// Extension methods on `Result` that let a handler choose what happens to the message on error.
/// See [`Disposition`].
///
/// ```
/// use corriere::listener::{ListenerError, OrListenerError, secs};
///
/// fn total(text: &str) -> Result<u64, ListenerError> {
///     text.parse::<u64>().or_dead_letter()
/// }
///
/// fn fetch(response: Result<u64, std::io::Error>) -> Result<u64, ListenerError> {
///     response.or_retry_after(secs(5))
/// }
/// ```
pub trait OrListenerError<T> {
    /// Converts an error so that the message is redelivered. A plain `?` has the same effect,
    /// unless the error already has another disposition.
    ///
    /// # Errors
    /// If `self` is `Err`, returns the error wrapped by [`ListenerError::redeliver`].
    fn or_redeliver(self) -> Result<T, ListenerError>;

    /// Converts an error so that the message is redelivered after `delay`. The failed delivery
    /// counts towards the redelivery limit.
    ///
    /// # Errors
    /// If `self` is `Err`, returns the error wrapped by [`ListenerError::retry_after`].
    fn or_retry_after(self, delay: Duration) -> Result<T, ListenerError>;

    /// Converts an error so that the message is dead-lettered immediately.
    ///
    /// # Errors
    /// If `self` is `Err`, returns the error wrapped by [`ListenerError::dead_letter`].
    fn or_dead_letter(self) -> Result<T, ListenerError>;

    /// Converts an error so that the message is acknowledged and discarded.
    ///
    /// # Errors
    /// If `self` is `Err`, returns the error wrapped by [`ListenerError::discard`].
    fn or_discard(self) -> Result<T, ListenerError>;
}

impl<T, E: Into<ListenerError>> OrListenerError<T> for Result<T, E> {
    fn or_redeliver(self) -> Result<T, ListenerError> {
        self.map_err(ListenerError::redeliver)
    }

    fn or_retry_after(self, delay: Duration) -> Result<T, ListenerError> {
        self.map_err(|error| ListenerError::retry_after(delay, error))
    }

    fn or_dead_letter(self) -> Result<T, ListenerError> {
        self.map_err(ListenerError::dead_letter)
    }

    fn or_discard(self) -> Result<T, ListenerError> {
        self.map_err(ListenerError::discard)
    }
}

/// Shorthand for [`Duration::from_secs`].
#[must_use]
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("invalid total")]
    struct Total(#[source] std::num::ParseIntError);

    fn parse() -> Result<u8, Total> {
        "x".parse().map_err(Total)
    }

    #[test]
    fn propagating_an_error_with_the_question_mark_operator_causes_redelivery() {
        fn handler() -> Result<(), ListenerError> {
            parse()?;
            Ok(())
        }
        let error = handler().unwrap_err();
        assert_eq!(error.disposition(), Disposition::Redeliver { delay: None });
        assert_eq!(
            error.chain(),
            "invalid total: invalid digit found in string"
        );
    }

    #[test]
    fn message_is_postponed_for_at_least_100_ms() {
        for (requested, applied) in [(0, 100), (99, 100), (101, 101)] {
            let error = ListenerError::postpone(Duration::from_millis(requested), "not yet");
            assert_eq!(
                error.disposition(),
                Disposition::Postpone {
                    delay: Duration::from_millis(applied)
                }
            );
        }
    }

    #[test]
    fn question_mark_operator_preserves_the_disposition_of_a_listener_error() {
        fn handler() -> Result<(), ListenerError> {
            parse().or_retry_after(secs(5))?;
            Ok(())
        }
        let delay = Some(Duration::from_secs(5));
        assert_eq!(
            handler().unwrap_err().disposition(),
            Disposition::Redeliver { delay }
        );
        assert_eq!(
            parse().or_dead_letter().unwrap_err().disposition(),
            Disposition::DeadLetter
        );
        assert_eq!(
            Err::<(), _>("no more")
                .or_discard()
                .unwrap_err()
                .disposition(),
            Disposition::Discard
        );
    }
}
