//! Corriere's attribute macros.
//!
//! Generated code uses only paths under `::corriere::__private`, so users need no dependency other than
//! `corriere`. Listeners and beans are registered through the `inventory` crate, which works even under
//! `#![forbid(unsafe_code)]`.
//!
//! The examples need `corriere`, which depends on this crate. They are therefore in `src/examples`, and run as
//! doctests of `corriere`.

mod argument;
mod bean;
mod config_table;
mod listener;
mod main_attribute;
mod test_attribute;

use proc_macro::TokenStream;

/// Registers a function as a listener that is called for each message on a queue or topic.
///
/// A *queue* gives each message to one listener, and a *topic* gives a copy to each subscriber. If the function, called
/// the *handler*, succeeds, its message is *acknowledged*: the broker does not deliver it again. If it fails, the
/// message is retried, and finally moved to a *dead-letter queue*. The listener's *container* is the part of Corriere
/// that connects, decodes the payload, calls the handler and retries.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/jms_listener.md"))]
///
/// | Key | Description |
/// | --- | --- |
/// | `queue` or `topic` | The name on the broker, a key of `[destinations]` in the configuration, or a constant such as a typed `Queue<T>`. Exactly one of the two is required. |
/// | `ack` | `"auto"` (default) acknowledges when the handler returns `Ok`. With `"client"` or `"individual"`, the handler may call `Delivery::acknowledge` earlier. `"dups_ok"` batches acks on topics. `"transacted"` commits the ack together with the session's sends. `"manual"` requires a call to `Delivery::acknowledge`. An ack covers only its own message. |
/// | `concurrency` | Minimum and maximum number of workers, such as `"2-8"`. Each handles one message at a time. A single number is the maximum. Default: one worker, which is all that a topic listener has unless it is `shared`. |
/// | `selector` | A condition on a message's properties and headers, which limits what the listener receives, such as `"region = 'eu'"`. It is validated at startup. |
/// | `durable`, `subscription`, `client_id` | A durable topic subscription, which keeps messages while the application is down, its name and its client id. `subscription` implies `durable`. Default name: the listener id. |
/// | `shared` | Makes `subscription` a shared subscription, so that several workers and application instances can consume from it. Needs no client id. |
/// | `prefetch` | How many messages each worker fetches in advance. Default: it adapts to the speed of the handler. |
/// | `message_converter` | The format of payloads and replies. Default: `"json"`. |
/// | `connection_factory` | The `[connection_factories.NAME]` table of the broker, if there are several. |
/// | `reply(delivery_mode, priority, time_to_live)` | How replies are sent, such as `reply(time_to_live = "30s")`. Default: persistent, with priority 4 and no expiry. |
/// | `send_to` | Where the handler's return value is sent, unless the message names its own reply destination (`JMSReplyTo`). |
/// | `inherit_group` | Whether a returned message gets its input's message group or Kafka key, unless it has its own or answers a request. Default: `true`. |
/// | `batch(size, linger)` | The maximum batch size and the time to wait for a batch to fill, for a handler with a `Batch<T>` argument. Default: 100 messages and `"50ms"`. |
/// | `timeout`, `stall_threshold` | The time after which a handler is cancelled (default: never) or reported as stalled (default: `"60s"`). |
/// | `redelivery(maximum_redeliveries, initial_delay, …)` | How often and when a failed message is retried, on any broker. Default: six times. The retries are one second apart if later messages wait for them, as with one worker. Otherwise the delays are about 1, 3, 9, 27, 81 and 243 seconds. |
/// | `dead_letter_queue` | The queue for the messages that the listener gives up on. Default: the broker's, such as `DLQ.orders`. |
/// | `use_dead_letter_exchange` | On RabbitMQ, rejects those messages to the queue's dead-letter exchange instead. Default: `false`. |
/// | `owns_dead_letter_queue` | On RabbitMQ, says that nobody else's letters are in the dead-letter queue. Default: judged by its name. |
/// | `consumer_group`, `start_position` | The Kafka consumer group or the NATS consumer, and where a new one starts: `"earliest"`, `"latest"` or a time. |
/// | `shared_concurrency`, `rate_limit(messages, per, shared)`, `circuit_breaker(failures, open_for)`, `idempotent(key, store)` | The built-in middleware, which limits the running handlers of all instances together, limits the rate, pauses after repeated failures, and skips duplicates. Default: all off. |
/// | `error_handler`, `middleware` | The name of an error handler bean, and a list of middleware bean names. |
/// | Any other key of `[listener_containers.NAME]` except `reply.topic`, such as `auto_start` or `shutdown_timeout` | See the configuration reference, `docs/configuration.md` in Corriere's repository. |
/// | `id` | The listener's name in the configuration and logs. Default: the function name. |
/// | `container` | The `[listener_containers.NAME]` table to use. Default: `"default"`. |
///
/// Every key except `id` sets the default of the same key in `[listeners.ID]`, and its value can contain
/// placeholders such as `${env:QUEUE:-orders}`.
///
/// An `async fn` runs on the container's worker tasks. A plain `fn` runs on the blocking thread pool.
///
/// Arguments implement `FromDelivery`: at most one payload (any `Deserialize` type), `Valid<T>`, `Headers`,
/// `Properties`, `Delivery`, `Session`, `Bean<T>` (see [`bean`](macro@bean)), `Message`, or your own
/// extractor. The handler returns `()`, a reply (any `Serialize` type, an `Option` of it, or `Reply<T>`), or
/// a `Result` of either. The error determines whether the message is redelivered, dead-lettered or discarded.
///
/// An argument with `#[header("name")]` receives a message property or a JMS header. Without a name, `#[header]`
/// uses the name of the argument. The header is required unless the argument is an `Option`.
///
/// On an `impl` block, the attribute declares one listener, `Type::DEF`, that routes each message to a method by
/// the message's type id. A `#[jms_handler]` method receives the messages of its payload type, or those with the
/// id given in `#[jms_handler(type_id = "…")]`. A `#[jms_handler(default)]` method receives all other messages.
/// To give each method its own destination, use [`jms_listeners`](macro@jms_listeners).
///
/// The function is unchanged, so unit tests can call it directly. The macro adds a type with the same name
/// that holds the listener definition, `on_order::DEF`, so no other type or module in that scope can use the
/// name. Repeat the attribute to register several listeners. Each then needs an `id` and gets an upper-case
/// constant, and `DEFS` lists them all:
///
#[cfg_attr(not(doctest), doc = include_str!("examples/repeated_listener.md"))]
///
/// The generated code compiles without warnings and works with `#![forbid(unsafe_code)]`. With stricter lint
/// settings, note the following:
///
/// - Use `deny` rather than `forbid` for `non_upper_case_globals`, because `inventory` emits an `#[allow]`
///   for that lint.
/// - Clippy's pedantic `needless_pass_by_value` may fire on a blocking handler. Handlers must take their
///   arguments by value, so silence the lint with `#[expect]`.
#[proc_macro_attribute]
pub fn jms_listener(arguments: TokenStream, item: TokenStream) -> TokenStream {
    listener::expand(arguments.into(), &item.into()).into()
}

/// Enables [`jms_listener`](macro@jms_listener) on the methods of an `impl` block.
///
/// For a method that takes `&self`, the receiver is the application's bean of type `Self`. If there are
/// several such beans, select one with `#[bean("name")] &self`. The macro generates a `ListenerDef` constant
/// named after each listener method.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/jms_listeners.md"))]
#[proc_macro_attribute]
pub fn jms_listeners(arguments: TokenStream, item: TokenStream) -> TokenStream {
    listener::methods::expand(&arguments.into(), &item.into()).into()
}

/// Declares a saga: a business process whose state is stored in a database between its messages. Requires the feature
/// `sqlite`, `postgres` or `mysql`.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/saga.md"))]
///
/// The type of the `impl` block is the state, and must implement `Serialize` and `Deserialize`. One transaction
/// stores the new state together with the method's sends and timeouts.
///
/// | Key | Description |
/// | --- | --- |
/// | `queue`, and the other keys of a [listener](macro@jms_listener) | The listener of the methods that have no `queue` or `topic` of their own. |
/// | `key` or `header` | What identifies the instance: a field or a method of each payload, such as `order.id` or `id()`, or `self` for the payload itself, or the name of a header. |
/// | `key_type` | The type of the key, which implements `Display` and `FromStr`. Default: any key, as a `String`. |
/// | `name` | The name under which instances are stored, and the prefix of the listener ids. Default: the type's name in snake case. |
/// | `data_source` | The `[data_sources.NAME]` table, if there are several. Without any, the saga uses a SQLite file. |
/// | `upgrades_from` | The former types of the state, oldest first, such as `[CheckoutV1]`. Each must implement `Into<Self>`. |
///
/// | Method | Description |
/// | --- | --- |
/// | `#[start]` | Creates an instance, and returns `Self` or `(Self, REPLY)`. With `&mut self`, it begins from `Self::default()` instead, and also processes the messages of a running instance. With `restart_completed`, it replaces a completed one. |
/// | `#[on]` | Processes a message of a running instance. With `after_completion`, also of a completed one. |
/// | `#[missing]` | Processes a message whose instance has not started or has ended. It has no `self`. |
/// | `#[timeout]` | Runs when the timeout that has the method's name in upper case is due. |
///
/// If the payload is an enum, each method names its variant, as in `#[on(Event::Paid)]`, and receives the variant's
/// value. A method can also have its own `key` or `header`, or its own `queue` or `topic` with the other keys of a
/// listener. A message that comes too late for its method is dead-lettered, unless the method has `ignore_late`.
///
/// Each method is async, and can return a `Result`. The payload must be the first argument after `self`. An argument of
/// type `&mut Saga<Self>` sends messages, sets timeouts and completes the instance.
///
/// The constant `DEFS` is the group of the saga's listeners.
#[proc_macro_attribute]
pub fn saga(arguments: TokenStream, item: TokenStream) -> TokenStream {
    listener::saga::expand(arguments.into(), &item.into(), true).into()
}

/// Declares a saga. It needs the feature `sqlite`, `postgres` or `mysql`, which this build lacks.
#[proc_macro_attribute]
pub fn saga_without_database(arguments: TokenStream, item: TokenStream) -> TokenStream {
    listener::saga::expand(arguments.into(), &item.into(), false).into()
}

/// Registers an async function as a recurring job. One instance of the application handles each occurrence.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/scheduled.md"))]
///
/// | Key | Description |
/// | --- | --- |
/// | `cron` or `every` | A cron expression with five fields, or six if the first is the seconds, or a period such as `"30s"`. Periods count from 1970, so `"1h"` runs on the hour. Exactly one of the two is required. |
/// | `zone` | The time zone of `cron`, such as `"Europe/Rome"` or `"system"`. Default: `"UTC"`. |
/// | `allow_overlap` | Lets runs overlap. By default, the occurrences that pass during a run collapse into one. |
/// | `data_source` | The database (`[data_sources.NAME]`) through which the instances coordinate, if there are several. |
///
/// A job is a listener on the queue `jobs.CRATE.ID`. It accepts the keys and the arguments of
/// [`jms_listener`](macro@jms_listener), with an optional `Occurrence` in place of the payload, and `[listeners.ID]`
/// overrides its keys. Startup fails if the schedule is invalid, or if the application has neither a data source nor an
/// embedded broker.
#[proc_macro_attribute]
pub fn scheduled(arguments: TokenStream, item: TokenStream) -> TokenStream {
    listener::expand_job(arguments.into(), &item.into()).into()
}

/// Registers a bean type for use in the configuration: `[beans.NAME] type = "…"`.
///
/// A *bean* is a shared value, such as a mailer, that listeners take as a `Bean<T>` argument. The application creates
/// one for each such table. A value that you create yourself needs no attribute: pass it to `ApplicationBuilder::bean`.
///
/// Apply the attribute to an `impl` block with a `new` constructor, or to a function that returns the bean.
/// The constructor may be async and may return a `Result`. An error aborts startup.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/bean.md"))]
///
/// | Key | Description |
/// | --- | --- |
/// | `type` | The name used in `[beans.NAME] type = "…"`. |
/// | `close` | A sync or async method that takes `&self` and returns `()` or a `Result`. `Application::stop` calls close methods in reverse creation order, after the listeners have stopped. A sync method runs on the blocking thread pool. Errors, panics and timeouts are logged, and shutdown continues. |
///
/// The constructor takes these arguments, in any order:
///
/// - At most one `DeserializeOwned` configuration, read from the other keys of the bean's table. A key that the
///   type does not read fails startup, unless the type is a map, a tagged or untagged enum, or has a
///   `#[serde(flatten)]` field.
/// - Any number of `Bean<T>` dependencies. They are resolved by type, then by argument name if several match,
///   or explicitly with `#[bean("name")]`. `Bean<JmsTemplate>`, `Bean<ConnectionFactory>` and
///   `Bean<dyn MessageConverter>` are also available.
///
/// The same rules apply to `Bean<T>` arguments of listeners. Each bean is created once, in dependency order.
/// Missing, ambiguous and cyclic dependencies are reported before any constructor runs.
///
/// A bean that implements `MessageConverter` can also be defined in `[message_converters.NAME]`, and is
/// selected with `message_converter = "NAME"`. If it needs no configuration, its type name can be used
/// directly.
///
/// A sync constructor runs on the task that starts the application and should not block for long. Clippy's
/// pedantic `needless_pass_by_value` may fire on it, as on blocking handlers.
#[proc_macro_attribute]
pub fn bean(arguments: TokenStream, item: TokenStream) -> TokenStream {
    bean::expand(arguments.into(), &item.into()).into()
}

/// Runs `async fn main` on a multi-threaded tokio runtime and sets up logging to standard error. This
/// attribute is optional: you can create your own runtime instead.
///
/// `RUST_LOG` sets the log level: `error`, `warn`, `info` (default), `debug`, `trace` or `off`. Levels can be
/// set per module, as in `warn,corriere_broker=debug`. With the `opentelemetry` feature, setting
/// `OTEL_EXPORTER_OTLP_ENDPOINT` also exports traces. To use your own `tracing` subscriber instead, install it
/// before the first `.await` in `main`.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/main.md"))]
#[proc_macro_attribute]
pub fn main(arguments: TokenStream, item: TokenStream) -> TokenStream {
    main_attribute::expand(arguments.into(), &item.into()).into()
}

/// Turns an async function that takes a `TestApp` into a test with its own broker and manual clock.
/// Requires the `testing` feature.
///
/// `#[corriere::test(faults)]` runs the test again for each fault that its application can have: a lost connection or a crash
/// at each send, acknowledgement and commit, a crash inside a handler, an outside call that fails, a delayed retry, and a
/// repeated request. The first failure is reported with the calls that led to it. Such a test must create all of its state itself.
///
/// There are at most 100 runs with each kind of fault. The environment variable `CORRIERE_FAULT` lifts that limit if it is
/// `all`, and selects one run if it names a case, such as `on_email:crash-after-ack-1`.
///
#[cfg_attr(not(doctest), doc = include_str!("examples/test.md"))]
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, item: TokenStream) -> TokenStream {
    test_attribute::expand(arguments.into(), &item.into()).into()
}

/// Declares a test with its own application. It needs the feature `testing`, which this build lacks.
#[proc_macro_attribute]
pub fn test_without_kit(_arguments: TokenStream, _item: TokenStream) -> TokenStream {
    test_attribute::expand_without_kit().into()
}

/// Declares the keys of a configuration table. `corriere-config` documents it.
#[doc(hidden)]
#[proc_macro_derive(Table, attributes(table, key))]
pub fn table(item: TokenStream) -> TokenStream {
    config_table::expand(item.into()).into()
}
