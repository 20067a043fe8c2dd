//! Source locations of configuration keys.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use easy_ext::ext;

use super::excerpt::{SourceSpan, SourceText};

/// A configuration key and the place where it was set.
///
/// The `Display` output is a single line. Error messages follow that line with an excerpt from the
/// file or environment variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location(Box<LocationInner>);

// Boxed because nearly every error contains a location, and errors should be small.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LocationInner {
    key: String,
    origin: Origin,
    /// Text shown instead of the value if the value is secret.
    redaction: Option<String>,
    span: Option<SourceSpan>,
    /// Notes for error messages, stating where the value of each placeholder came from.
    notes: Vec<String>,
}

/// Identifies where a configuration key was set.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// The key was set in a configuration file.
    File {
        /// The file name as given by the caller.
        name: String,
        /// The 1-based line and column, if known.
        position: Option<(usize, usize)>,
    },
    /// The key was set by an environment variable.
    Environment {
        /// The variable name.
        variable: String,
    },
    /// The key was set programmatically.
    Code,
    /// The key was set by an attribute or a `ListenerDef` in the application's source code.
    Attribute {
        /// The position of the attribute in the Rust source, as `file:line:column`.
        location: String,
    },
}

impl Location {
    pub(crate) fn new(key: String, origin: Origin) -> Self {
        Self(Box::new(LocationInner {
            key,
            origin,
            redaction: None,
            span: None,
            notes: Vec::new(),
        }))
    }

    pub(crate) fn with_span(mut self, span: Option<SourceSpan>) -> Self {
        self.0.span = span;
        self
    }

    /// Sets the text shown instead of a secret value.
    pub(crate) fn with_redaction(mut self, redaction: Option<String>) -> Self {
        self.0.redaction = redaction;
        self
    }

    pub(crate) fn with_notes(mut self, notes: Vec<String>) -> Self {
        self.0.notes = notes;
        self
    }

    /// Returns the full key path, such as `templates.order_template.receive_timeout`.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// Returns notes for error messages, stating where the value of each placeholder came from.
    pub(crate) fn notes(&self) -> &[String] {
        &self.0.notes
    }
}

/// The methods of [`Location`] that only Corriere's own crates call.
#[ext(LocationInternals)]
pub impl Location {
    /// Creates a location for `key` that refers to code rather than to a file. Use it for a key
    /// that is set in code, or that is missing from a configuration built in code.
    fn in_code(key: impl Into<String>) -> Self {
        Self::new(key.into(), Origin::Code)
    }

    /// Creates a `Location` for a setting that is specified in a Rust attribute such as
    /// `#[jms_listener]`.
    fn in_attribute(key: impl Into<String>, location: &str) -> Self {
        Self::new(
            key.into(),
            Origin::Attribute {
                location: location.to_owned(),
            },
        )
    }

    /// Returns where the key was set.
    fn origin(&self) -> &Origin {
        &self.0.origin
    }

    /// Returns the text to display in place of a secret value, or `None` if the value is not
    /// secret.
    fn redaction(&self) -> Option<&str> {
        self.0.redaction.as_deref()
    }

    /// Narrows the location to a substring of the value, such as a URL option.
    fn narrow_to(&self, text: &str) -> Self {
        let mut narrowed = self.clone();
        narrowed.0.span = narrowed.0.span.map(|span| span.narrow_to(text));
        if let (Origin::File { position, .. }, Some(span)) =
            (&mut narrowed.0.origin, &narrowed.0.span)
        {
            *position = Some(span.line_and_column());
        }
        narrowed
    }

    /// Returns the underlined source line to append to an error message. The excerpt is empty if
    /// the position in the source is unknown.
    fn excerpt(&self) -> impl fmt::Display {
        Excerpt(self.clone())
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LocationInner { key, origin, .. } = &*self.0;
        match origin {
            Origin::Code => write!(f, "`{key}`"),
            origin => write!(f, "`{key}` ({origin})"),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File {
                name,
                position: Some((line, column)),
            } => write!(f, "{name}:{line}:{column}"),
            Self::File {
                name,
                position: None,
            } => f.write_str(name),
            Self::Environment { variable } => write!(f, "environment variable {variable}"),
            Self::Code => f.write_str("set in code"),
            Self::Attribute { location } => f.write_str(location),
        }
    }
}

struct Excerpt(Location);

impl fmt::Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LocationInner { span, notes, .. } = &*self.0.0;
        if let Some(span) = span {
            write!(f, "{span}")?;
        }
        notes
            .iter()
            .try_for_each(|note| write!(f, "\n      = {note}"))
    }
}

/// A configuration file's name and text.
#[derive(Clone, Debug)]
pub(crate) struct NamedSource {
    pub(crate) name: String,
    pub(crate) source: Arc<SourceText>,
}

impl NamedSource {
    /// Returns the location of a byte range in the file.
    pub(crate) fn location(&self, key: String, range: Option<Range<usize>>) -> Location {
        let span = range.map(|range| SourceSpan {
            source: Arc::clone(&self.source),
            range,
        });
        let position = span.as_ref().map(SourceSpan::line_and_column);
        Location::new(
            key,
            Origin::File {
                name: self.name.clone(),
                position,
            },
        )
        .with_span(span)
    }
}

/// A value with its source location. `Debug` omits the value, which may be secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Setting<T> {
    /// The configured value.
    pub value: T,
    /// Where the value was set.
    pub location: Location,
}

impl<T> fmt::Debug for Setting<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setting")
            .field("location", &self.location)
            .finish_non_exhaustive()
    }
}
