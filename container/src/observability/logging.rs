//! The default `tracing` subscriber of `#[corriere::main]`.
//!
//! A process can set its global subscriber only once. The default subscriber is therefore installed
//! late, so that the first statements of `main` can install a custom subscriber. In the meantime, a
//! temporary bootstrap subscriber logs the events of the main thread.

use std::borrow::Cow;
use std::cell::Cell;
use std::error::Error;
use std::fmt::Debug;
use std::io::IsTerminal;

use corriere_core::text::{EscapingWriter, error_chain};
use corriere_templates::telemetry::trace_id_of;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::{DefaultGuard, NoSubscriber, set_default, set_global_default};
use tracing::{Event, Subscriber};
use tracing_subscriber::field::{RecordFields, VisitOutput};
use tracing_subscriber::filter::{FilterExt, Targets, filter_fn};
use tracing_subscriber::fmt::format::{DefaultVisitor, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, Registry};

use super::log_writer::LogWriter;
use crate::listener::HANDLED_MESSAGE;
use crate::shorten::shorten;

/// Adds an exporter of spans to the default subscriber. Register it with `inventory::submit!`.
#[derive(Debug)]
pub struct SpanExport {
    /// Returns the exporter's layer, `None` if the export is not configured, or the reason why it
    /// cannot work.
    pub layer: fn() -> Result<Option<SpanLayer>, String>,
    /// Exports the buffered spans and stops the exporter.
    pub shutdown: fn(),
}

/// The layer of a [`SpanExport`].
pub type SpanLayer = Box<dyn Layer<Registry> + Send + Sync>;

inventory::collect!(SpanExport);

thread_local! {
    static BOOTSTRAP: Cell<Option<DefaultGuard>> = const { Cell::new(None) };
}

/// Logs the events of the current thread to standard error until [`finish_bootstrap`] is called.
pub(crate) fn begin_bootstrap() {
    BOOTSTRAP.set(Some(set_default(standard_error(Registry::default()))));
}

/// Removes the temporary bootstrap subscriber, then installs the default global subscriber if the
/// program has not installed one. Does nothing unless `begin_bootstrap` was called on this thread.
pub(crate) fn finish_bootstrap() {
    if BOOTSTRAP.take().is_none() {
        return;
    }

    if !tracing::dispatcher::get_default(tracing::Dispatch::is::<NoSubscriber>) {
        // The cached filter decisions still include those of the bootstrap subscriber.
        tracing::callsite::rebuild_interest_cache();
        return;
    }

    let layer = inventory::iter::<SpanExport>()
        .next()
        .map_or(Ok(None), |export| (export.layer)());
    match layer {
        Ok(None) => install(standard_error(Registry::default())),
        Ok(Some(layer)) => install(standard_error(Registry::default().with(layer))),
        Err(error) => {
            install(standard_error(Registry::default()));
            tracing::error!("traces will not be exported: {error}");
        }
    }
}

/// Exports the spans that are still buffered. Blocks for at most five seconds.
pub(crate) fn flush() {
    for export in inventory::iter::<SpanExport> {
        (export.shutdown)();
    }
}

fn standard_error<S>(subscriber: S) -> impl Subscriber + Send + Sync
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    // The log format omits spans. Disabling them avoids the cost of two spans per message.
    let events = filter_fn(|metadata| !metadata.is_span()).with_max_level_hint(LevelFilter::TRACE);
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(|| LogWriter)
        .with_ansi(std::io::stderr().is_terminal())
        // Ignore write errors (full disk, closed pipe): reporting them on the same stream would
        // panic.
        .log_internal_errors(false)
        .fmt_fields(EscapedFields)
        .event_format(SingleLineFormat);
    subscriber.with(layer.with_filter(log_filter().and(events)))
}

/// Returns the filter that `RUST_LOG` specifies, or the default filter if the value is invalid.
#[must_use]
pub fn log_filter() -> Targets {
    parse_filter(&std::env::var("RUST_LOG").unwrap_or_default()).unwrap_or_else(default_filter)
}

fn default_filter() -> Targets {
    // RabbitMQ's client library logs expected answers as errors, for example when a queue does not
    // exist yet.
    let filter = Targets::new()
        .with_default(LevelFilter::INFO)
        .with_target("lapin", LevelFilter::OFF);
    // Keep the audit trail enabled whatever the general log level is. A directive that names
    // `corriere::audit` can still change its level.
    filter.with_target("corriere::audit", LevelFilter::INFO)
}

/// Installs `subscriber` as the global subscriber, then logs a warning if `RUST_LOG` is invalid.
/// Does nothing if a global subscriber is already installed.
pub(crate) fn install(subscriber: impl Subscriber + Send + Sync) {
    let value = std::env::var("RUST_LOG").unwrap_or_default();
    if set_global_default(subscriber).is_ok() && parse_filter(&value).is_none() {
        tracing::warn!(
            "ignoring invalid RUST_LOG `{value}`: expected a level (error, warn, info, debug, trace, off) or \
             per-module levels such as `warn,corriere_broker=debug`"
        );
    }
}

/// The default field format of `tracing_subscriber`, but with control characters escaped.
///
/// The escaping prevents log injection: no message or field can forge a line of the log, whichever
/// code has logged it. The fields `error`, `panic`, `reason`, `cause` and `message_id` lose their
/// middle if they are longer than 8 KiB.
///
/// ```no_run
/// // Needs the crate `tracing-subscriber`.
/// use corriere::observability::EscapedFields;
///
/// fn main() {
///     tracing_subscriber::fmt().fmt_fields(EscapedFields).init();
/// }
/// ```
#[derive(Clone, Copy, Debug, Default)]
pub struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        writer: Writer<'writer>,
        fields: R,
    ) -> std::fmt::Result {
        let mut escaping = EscapingWriter(writer);
        let mut visitor = ShorteningVisitor(DefaultVisitor::new(Writer::new(&mut escaping), true));
        fields.record(&mut visitor);
        visitor.0.finish()
    }
}

/// A visitor that shortens the fields whose length a message's sender can choose. An application's
/// other fields stay whole, because the application has asked for their values.
struct ShorteningVisitor<'a>(DefaultVisitor<'a>);

fn is_shortened(field: &Field) -> bool {
    matches!(
        field.name(),
        "error" | "panic" | "reason" | "cause" | "message_id"
    )
}

impl Visit for ShorteningVisitor<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if is_shortened(field) {
            self.0.record_str(field, &shorten(value));
        } else {
            self.0.record_str(field, value);
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        if is_shortened(field)
            && let Cow::Owned(short) = shorten(&error_chain(value))
        {
            self.0.record_str(field, &short);
        } else {
            self.0.record_error(field, value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if is_shortened(field) {
            let text = format!("{value:?}");
            self.0
                .record_debug(field, &format_args!("{}", shorten(&text)));
        } else {
            self.0.record_debug(field, value);
        }
    }
}

/// A log format that writes each event on one line. Span fields are omitted because they duplicate
/// the event's fields. A line that is logged from a handler also gets the message id and the trace
/// id.
struct SingleLineFormat;

impl<S, N> FormatEvent<S, N> for SingleLineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        SystemTime.format_time(&mut writer)?;
        write!(writer, " {:>5} ", event.metadata().level())?;
        context.format_fields(writer.by_ref(), event)?;

        if event.metadata().fields().field("message_id").is_none()
            && let Ok(Some(id)) =
                HANDLED_MESSAGE.try_with(|delivery| delivery.headers().jms_message_id())
        {
            write!(writer, " message_id={:?}", shorten(&id))?;
        }
        if event.metadata().fields().field("trace_id").is_none()
            && let Ok(Some(id)) =
                HANDLED_MESSAGE.try_with(|delivery| trace_id_of(delivery).map(str::to_owned))
        {
            write!(writer, " trace_id={id:?}")?;
        }

        writeln!(writer)
    }
}

/// Parses comma-separated `level` and `module=level` directives. The default level is `info`.
fn parse_filter(value: &str) -> Option<Targets> {
    // `Targets::from_str` would treat a misspelled level as a module name and silently disable all
    // other logging.
    let mut directives = value
        .split(',')
        .map(str::trim)
        .filter(|directive| !directive.is_empty());
    directives.try_fold(default_filter(), |filter, directive| {
        Some(match directive.split_once('=') {
            Some(("", _) | (_, "")) => return None,
            Some((module, level)) => filter.with_target(module, level.parse::<LevelFilter>().ok()?),
            None => filter.with_default(directive.parse::<LevelFilter>().ok()?),
        })
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn message_and_fields_cannot_forge_a_log_line() {
        struct Capture(std::sync::mpsc::Sender<String>);
        impl<S: Subscriber> Layer<S> for Capture {
            fn on_event(&self, event: &Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
                let mut line = String::new();
                EscapedFields
                    .format_fields(Writer::new(&mut line), event)
                    .unwrap();
                self.0.send(line).unwrap();
            }
        }
        let (sender, lines) = std::sync::mpsc::channel();
        let _guard = set_default(tracing_subscriber::registry().with(Capture(sender)));
        let forged = "a\nINFO b\u{2028}";
        tracing::warn!(id = %forged, "rejected {forged}");
        assert_eq!(
            lines.try_recv().unwrap(),
            r"rejected a\nINFO b\u{2028} id=a\nINFO b\u{2028}"
        );
    }

    #[test]
    fn log_level_defaults_to_info() {
        let level = |value| parse_filter(value).unwrap().default_level();
        assert_eq!(level(""), Some(LevelFilter::INFO));
        assert_eq!(level(" "), Some(LevelFilter::INFO));
        assert_eq!(level("parcels=debug"), Some(LevelFilter::INFO));
        assert_eq!(level("DEBUG"), Some(LevelFilter::DEBUG));
        assert_eq!(level("off"), Some(LevelFilter::OFF));
    }

    #[test]
    fn log_filter_accepts_per_module_levels() {
        let filter = parse_filter("warn, parcels=debug,parcels::db=off").unwrap();
        assert!(filter.would_enable("parcels::http", &Level::DEBUG));
        assert!(!filter.would_enable("parcels::db", &Level::ERROR));
        assert!(filter.would_enable("other", &Level::WARN));
        assert!(!filter.would_enable("other", &Level::INFO));
    }

    #[test]
    fn invalid_log_filter_fails_to_parse() {
        for value in ["verbose", "parcels=loud", "parcels=", "=debug", "a=b=debug"] {
            assert!(parse_filter(value).is_none(), "{value}");
        }
    }
}
