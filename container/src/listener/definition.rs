//! `ListenerDef`, which combines a message handler with its id and settings.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::panic::Location;

use parking_lot::Mutex;

use super::{
    BoxFuture, Handler, IntoHandler, Invocation, ListenerError, Outcome, PayloadRoute, PayloadTypes,
};
use crate::beans::{BeanArgument, BeanRequest};
use crate::config::{ConfigValue, ListenerDefaults, setting_text};

/// A message handler with its id and settings.
///
/// `#[jms_listener]` generates a definition, such as `on_order::DEF` for the function `on_order`.
/// [`ListenerDef::new`] creates a definition from a closure.
///
/// ```
/// use corriere::prelude::*;
///
/// async fn start_auditing() -> Result<Application, Error> {
///     let audit = ListenerDef::new("audit", async |line: String| println!("{line}"))
///         .queue("audit")
///         .set("concurrency", "2-8");
///     Application::builder().add_listener(audit).start().await
/// }
/// ```
///
/// Settings that the definition omits are taken from the `[listener_containers.NAME]` configuration
/// table. A `[listeners.ID]` table overrides the definition.
///
/// A `ListenerDef` can also be a *group* of definitions. The macros generate a group named `DEFS`
/// for a saga, and for a function with several listener attributes. Groups and single definitions
/// have the same type, so you can mix them, as in `listeners([Checkout::DEFS, on_order::DEF])`.
/// Iterate over a group to get its members.
#[derive(Clone, Debug)]
pub struct ListenerDef {
    /// The listener id. Default: the function name.
    pub id: &'static str,
    /// The path of the module that defines the listener. For a closure, this is the path of the
    /// source file.
    #[doc(hidden)]
    pub module: &'static str,
    /// The name of the handler's type, if the handler is a closure.
    #[doc(hidden)]
    pub closure_type: &'static str,
    /// The source location of the definition, as `file:line:column`.
    #[doc(hidden)]
    pub location: &'static str,
    /// The settings specified in code, as key-value pairs with unexpanded placeholders. The
    /// `[listeners.ID]` table overrides them.
    #[doc(hidden)]
    pub settings: Cow<'static, [(&'static str, Cow<'static, str>)]>,
    /// The handler's arguments, used to validate bean dependencies at startup.
    #[doc(hidden)]
    pub beans: &'static [BeanArgument],
    /// Whether the handler can return a reply.
    #[doc(hidden)]
    pub replies: bool,
    /// Whether the handler is a plain `fn`, which runs on the blocking thread pool and cannot be
    /// aborted.
    #[doc(hidden)]
    pub blocking: bool,
    /// Whether the handler has a [`Batch`](super::Batch) argument.
    #[doc(hidden)]
    pub batch: bool,
    /// Whether each handler method has an argument through which it can acknowledge its message.
    #[doc(hidden)]
    pub can_acknowledge: bool,
    /// The `#[jms_handler]` methods that are selected by their payload type.
    #[doc(hidden)]
    pub routes: &'static [PayloadRoute],
    /// The name of the saga that the handler is a method of.
    #[doc(hidden)]
    pub saga: Option<&'static str>,
    /// Information about the listener that a macro passes to an extension. The container does not
    /// read it.
    #[doc(hidden)]
    pub details: Option<&'static (dyn Any + Send + Sync)>,
    /// A function that returns the listener's payload and reply types. It returns no types if the
    /// handler is a closure.
    #[doc(hidden)]
    pub payload_types: fn() -> PayloadTypes,
    /// The code that handles each message.
    #[doc(hidden)]
    pub handler: Handler,
    /// A function that returns the members, if this is a group.
    #[doc(hidden)]
    pub members: Option<fn() -> Vec<Self>>,
}

impl ListenerDef {
    /// Creates a listener that calls an async closure or function.
    ///
    /// The handler takes up to eight [`FromDelivery`](super::FromDelivery) arguments and supports
    /// the same return types as a `#[jms_listener]` function. The handler is cloned for each
    /// message, so its captured values should be cheap to clone, such as an `Arc`.
    ///
    /// The `id` is interned and never freed, so avoid generating an unbounded number of distinct
    /// ids.
    ///
    /// ```
    /// use corriere::listener::ListenerDef;
    ///
    /// fn main() {
    ///     let listener = ListenerDef::new("audit", async |line: String| println!("{line}"))
    ///         .queue("audit")
    ///         .set("concurrency", "2-8");
    /// }
    /// ```
    #[must_use]
    #[track_caller]
    pub fn new<H: IntoHandler<Signature>, Signature>(id: impl AsRef<str>, handler: H) -> Self {
        let caller = Location::caller();
        Self {
            id: intern(id.as_ref()),
            module: caller.file(),
            closure_type: std::any::type_name::<H>(),
            location: intern(&caller.to_string()),
            settings: Cow::default(),
            beans: H::ARGUMENTS,
            replies: H::replies(),
            blocking: false,
            batch: H::IS_BATCH,
            can_acknowledge: H::CAN_ACKNOWLEDGE,
            routes: &[],
            saga: None,
            details: None,
            payload_types: PayloadTypes::default,
            handler: handler.into_handler(),
            members: None,
        }
    }

    /// Creates a group, whose settings apply to each of its members.
    #[doc(hidden)]
    #[must_use]
    pub const fn group(members: fn() -> Vec<Self>) -> Self {
        Self {
            id: "",
            module: "",
            closure_type: "",
            location: "",
            settings: Cow::Borrowed(&[]),
            beans: &[],
            replies: false,
            blocking: false,
            batch: false,
            can_acknowledge: false,
            routes: &[],
            saga: None,
            details: None,
            payload_types: PayloadTypes::default,
            handler: Handler::Function(|_| {
                Box::pin(async {
                    Outcome::Failed(ListenerError::from("a group of listeners has no handler"))
                })
            }),
            members: Some(members),
        }
    }

    /// Changes the listener id, so that the same handler can be registered more than once.
    ///
    /// If this definition is a group, `id` becomes a prefix of each member's id.
    #[must_use]
    pub fn with_id(self, id: impl AsRef<str>) -> Self {
        Self {
            id: intern(id.as_ref()),
            ..self
        }
    }

    /// Makes the listener consume from a queue.
    ///
    /// `name` is either a key of the `[destinations]` table or the queue's name at the broker.
    #[must_use]
    pub fn queue(self, name: impl Into<String>) -> Self {
        self.unset("topic").set("queue", name.into())
    }

    /// Makes the listener consume from a topic.
    ///
    /// `name` is either a key of the `[destinations]` table or the topic's name at the broker.
    #[must_use]
    pub fn topic(self, name: impl Into<String>) -> Self {
        self.unset("queue").set("topic", name.into())
    }

    /// Sets a listener option.
    ///
    /// `key` can be any key of the `[listeners.ID]` table, such as `selector` or `reply.priority`.
    /// The key and the value are validated when the listener starts.
    ///
    /// `${…}` placeholders in `value` are expanded. If `value` contains untrusted text, escape each
    /// `${` as `$${` to prevent expansion.
    #[must_use]
    pub fn set(mut self, key: &'static str, value: impl Into<ConfigValue>) -> Self {
        self = self.unset(key);
        self.settings
            .to_mut()
            .push((key, Cow::Owned(setting_text(value.into()))));
        self
    }

    fn unset(mut self, key: &str) -> Self {
        self.settings.to_mut().retain(|(name, _)| *name != key);
        self
    }

    /// Extracts the handler's arguments from the invocation and calls the handler. Dropping the
    /// future cancels an async handler.
    pub fn invoke<'a>(&self, invocation: &'a mut Invocation) -> BoxFuture<'a, Outcome> {
        match &self.handler {
            Handler::Function(function) => function(invocation),
            Handler::Closure(closure) => closure(invocation),
        }
    }

    /// Returns the name of the crate that defines the handler. The name is stored with inbox keys,
    /// pauses and dead letters, and consists of ASCII letters, digits and `_`.
    pub(crate) fn crate_name(&self) -> &'static str {
        // The file of a closure cannot identify it, because every service has a `src/main.rs`.
        let is_file = std::path::Path::new(self.module).extension().is_some();
        let path = if is_file {
            self.closure_type
        } else {
            self.module
        };
        path.split(|it: char| !it.is_ascii_alphanumeric() && it != '_')
            .find(|word| !word.is_empty())
            .unwrap_or_default()
    }

    /// Returns all listeners linked into the program, sorted by module and id.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let mut all: Vec<Self> = inventory::iter::<ListenerRegistration>()
            .map(|found| found.0())
            .collect();
        all.sort_by_key(|listener| (listener.module, listener.id));
        all
    }

    /// Returns the unparsed value of the setting `key`, or `None` if this definition does not set
    /// it.
    #[must_use]
    pub fn setting(&self, key: &str) -> Option<&str> {
        self.settings
            .iter()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| &**value)
    }

    /// Returns the types of the beans that are injected into the handler's arguments.
    pub fn bean_requests(&self) -> impl Iterator<Item = BeanRequest> {
        self.beans
            .iter()
            .flat_map(|argument| argument.requests.iter().copied())
    }
}

/// Iterates over the members of a group. A definition that is not a group yields only itself.
impl IntoIterator for ListenerDef {
    type Item = Self;
    type IntoIter = std::vec::IntoIter<Self>;

    fn into_iter(self) -> Self::IntoIter {
        let Some(members) = self.members else {
            return vec![self].into_iter();
        };

        let mut listeners = Vec::new();
        for mut member in members() {
            if !self.id.is_empty() {
                member.id = intern(&format!("{}_{}", self.id, member.id));
            }
            for (key, value) in self.settings.iter() {
                member = member.set(key, value.clone());
            }
            listeners.push(member);
        }

        listeners.into_iter()
    }
}

impl From<&ListenerDef> for ListenerDefaults {
    fn from(listener: &ListenerDef) -> Self {
        Self {
            id: listener.id,
            location: listener.location,
            settings: listener.settings.clone(),
        }
    }
}

/// A listener's entry in the `inventory` registry.
#[derive(Clone, Copy, Debug)]
pub struct ListenerRegistration(pub fn() -> ListenerDef);

inventory::collect!(ListenerRegistration);

/// Interns `text`, leaking one allocation per distinct value. Listener ids are `&'static str` so
/// that reports, logs and metrics can include them without allocating for each message.
fn intern(text: &str) -> &'static str {
    static STRINGS: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut strings = STRINGS.lock();
    let interned = strings
        .get(text)
        .copied()
        .unwrap_or_else(|| text.to_owned().leak());
    strings.insert(interned);
    interned
}
