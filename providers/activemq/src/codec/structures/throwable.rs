//! The OpenWire representation of Java exceptions. A class name received from a peer is treated as
//! a plain string and is never used to instantiate a type.

use std::sync::Arc;

use super::Text;
use crate::codec::error::{DecodeError, DecodeErrorKind, EncodeError, EncodeErrorKind};
use crate::codec::loose::{Field, Fields, Reader, Writer, describe};

/// The maximum number of nested causes in an exception.
const MAXIMUM_CAUSES: usize = 64;

/// The prefix of the error code in an `XAException` message.
const XA_ERROR_CODE: &str = "xaErrorCode:";

/// A Java exception.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Throwable {
    /// The fully qualified class name.
    pub class: Arc<str>,
    /// The detail message.
    pub message: Text,
    /// The stack trace, innermost frame first. Encoded only if stack traces were negotiated.
    pub stack_trace: Vec<StackTraceElement>,
    /// The underlying exception. Encoded only if stack traces were negotiated.
    pub cause: Option<Box<Throwable>>,
}

describe! {
    /// A frame of a Java stack trace.
    fields StackTraceElement {
        /// The class name.
        class: Text,
        /// The method name.
        method: Text,
        /// The source file name.
        file: Text,
        /// The line number, or a negative value if unknown.
        line: i32,
    }
}

macro_rules! java_exceptions {
    ($($(#[$meta:meta])* $name:ident = $class:literal,)*) => {
        /// The Java exception classes that the acceptor sends. All OpenWire clients recognise these
        /// classes. Jakarta Messaging clients map the `javax.jms` names to `jakarta.jms`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum JavaException {
            $($(#[$meta])* #[doc = concat!("\n\n`", $class, "`")] $name,)*
        }

        impl JavaException {
            /// Returns the fully qualified class name.
            #[must_use]
            pub fn class(self) -> &'static str {
                match self {
                    $(Self::$name => $class,)*
                }
            }

            /// Looks up an exception by its class name, in either the `javax` or the `jakarta`
            /// package.
            #[must_use]
            pub fn of_class(class: &str) -> Option<Self> {
                let old = class.strip_prefix("jakarta.").map(|rest| format!("javax.{rest}"));
                match old.as_deref().unwrap_or(class) {
                    $($class => Some(Self::$name),)*
                    _ => None,
                }
            }
        }
    };
}

java_exceptions! {
    /// A failure that has no more specific exception class.
    Jms = "javax.jms.JMSException",
    /// Authentication or authorisation failed.
    Security = "java.lang.SecurityException",
    /// Authentication or authorisation failed. Unlike `Security`, this class is a subclass of
    /// `JMSException`.
    JmsSecurity = "javax.jms.JMSSecurityException",
    /// The operation is not valid in the current state.
    IllegalState = "javax.jms.IllegalStateException",
    /// The client id is invalid or already in use.
    InvalidClientId = "javax.jms.InvalidClientIDException",
    /// The destination is unknown or invalid.
    InvalidDestination = "javax.jms.InvalidDestinationException",
    /// The selector is invalid.
    InvalidSelector = "javax.jms.InvalidSelectorException",
    /// A message is malformed.
    MessageFormat = "javax.jms.MessageFormatException",
    /// The broker is out of memory or disk space.
    ResourceAllocation = "javax.jms.ResourceAllocationException",
    /// The commit failed, and the transaction was rolled back.
    TransactionRolledBack = "javax.jms.TransactionRolledBackException",
    /// The connection failed.
    ConnectionFailed = "org.apache.activemq.ConnectionFailedException",
    /// A protocol or I/O error occurred.
    Io = "java.io.IOException",
    /// A distributed transaction failed; see [`Throwable::xa_error`].
    Xa = "javax.transaction.xa.XAException",
}

impl Throwable {
    /// Creates a `Throwable` with the given Java exception class and message.
    #[must_use]
    pub fn new(exception: JavaException, message: impl Into<Arc<str>>) -> Self {
        Self {
            class: exception.class().into(),
            message: Some(message.into()),
            ..Self::default()
        }
    }

    /// Creates an `XAException`. The XA error code is appended to the exception message, because
    /// clients parse it from there.
    #[must_use]
    pub fn xa_error(code: i32, message: &str) -> Self {
        Self::new(
            JavaException::Xa,
            format!("{message} {XA_ERROR_CODE}{code}"),
        )
    }

    /// Returns the `JavaException` variant for this exception's class name, or `None` if the class
    /// is not recognised.
    #[must_use]
    pub fn exception(&self) -> Option<JavaException> {
        JavaException::of_class(&self.class)
    }

    /// Parses the XA error code from the end of the exception message. Returns `None` if there is
    /// no code.
    #[must_use]
    pub fn xa_error_code(&self) -> Option<i32> {
        self.message
            .as_deref()?
            .rsplit_once(XA_ERROR_CODE)?
            .1
            .parse()
            .ok()
    }
}

impl Field for Option<Throwable> {
    fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut chain = Vec::new();
        while reader.flag()? {
            if chain.len() > MAXIMUM_CAUSES {
                return Err(reader.error_at(
                    1,
                    DecodeErrorKind::TooDeep {
                        maximum: MAXIMUM_CAUSES,
                    },
                ));
            }
            chain.push(read_one(reader)?);
            if !reader.stack_traces() {
                break;
            }
        }

        let innermost_first = chain.into_iter().rev();
        Ok(innermost_first.fold(None, |cause, throwable| {
            Some(Throwable {
                cause: cause.map(Box::new),
                ..throwable
            })
        }))
    }

    fn write(&self, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
        let mut next = self.as_ref();
        for _ in 0..=MAXIMUM_CAUSES {
            writer.flag(next.is_some());
            let Some(throwable) = next else {
                return Ok(());
            };
            write_one(throwable, writer)?;
            if !writer.stack_traces() {
                return Ok(());
            }
            next = throwable.cause.as_deref();
        }
        if next.is_some() {
            return Err(EncodeError::new(EncodeErrorKind::TooDeep {
                maximum: MAXIMUM_CAUSES,
            }));
        }
        writer.flag(false);
        Ok(())
    }

    #[cfg(test)]
    fn sample(source: &mut crate::codec::sample::Source) -> Self {
        let mut throwable = None;
        for _ in 0..source.below(if source.stack_traces() { 4 } else { 2 }) {
            let stack = if source.stack_traces() {
                source.below(3)
            } else {
                0
            };
            throwable = Some(Throwable {
                class: source.text(),
                message: Field::sample(source),
                stack_trace: (0..stack).map(|_| Fields::sample_all(source)).collect(),
                cause: throwable.map(Box::new),
            });
        }
        throwable
    }
}

fn read_one(reader: &mut Reader<'_>) -> Result<Throwable, DecodeError> {
    let class = Field::read(reader).map_err(|error: DecodeError| error.within("class"))?;
    let message = Field::read(reader).map_err(|error: DecodeError| error.within("message"))?;
    let mut stack_trace = Vec::new();
    if reader.stack_traces() {
        /// The smallest encoded size of a stack trace element: three null strings and a line
        /// number.
        const MIN_ELEMENT_BYTES: usize = 7;
        for _ in 0..reader.short_length(MIN_ELEMENT_BYTES)? {
            let element = StackTraceElement::read_all(reader);
            stack_trace.push(element.map_err(|error| error.within("stack_trace"))?);
        }
    }
    Ok(Throwable {
        class,
        message,
        stack_trace,
        cause: None,
    })
}

fn write_one(throwable: &Throwable, writer: &mut Writer<'_>) -> Result<(), EncodeError> {
    throwable
        .class
        .write(writer)
        .map_err(|error| error.within("class"))?;
    throwable
        .message
        .write(writer)
        .map_err(|error| error.within("message"))?;
    if writer.stack_traces() {
        writer.short_length(throwable.stack_trace.len())?;
        throwable
            .stack_trace
            .iter()
            .try_for_each(|element| element.write_all(writer))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xa_error_code_round_trips() {
        let error = Throwable::xa_error(-7, "the resource manager is gone");
        assert_eq!(
            error.message.as_deref(),
            Some("the resource manager is gone xaErrorCode:-7")
        );
        assert_eq!(
            (error.xa_error_code(), error.exception()),
            (Some(-7), Some(JavaException::Xa))
        );
        assert_eq!(
            Throwable::new(JavaException::Jms, "no").xa_error_code(),
            None
        );
    }

    #[test]
    fn recognises_javax_and_jakarta_class_names() {
        for class in [
            "javax.jms.InvalidSelectorException",
            "jakarta.jms.InvalidSelectorException",
        ] {
            assert_eq!(
                JavaException::of_class(class),
                Some(JavaException::InvalidSelector)
            );
        }
        assert_eq!(
            JavaException::of_class("javax.script.ScriptEngineManager"),
            None
        );
    }
}
