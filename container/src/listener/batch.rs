//! The `Batch<T>` handler argument, which lets a listener process several messages per call.

use std::ops::Deref;

use corriere_core::Delivery;
use corriere_core::internal::DeliveryInternals;
use serde::de::DeserializeOwned;

use super::from_delivery::decode;
use super::{FromDelivery, Invocation, ListenerError};

/// The payloads of several messages, in delivery order. A batch is never empty.
///
/// A handler with this argument is a batch listener. The `batch(size = …, linger = "…")` setting
/// controls how the container collects messages. By default, a batch contains up to 100 messages,
/// and the container waits 50 ms after the first message for more to arrive.
///
/// If the handler succeeds, the container acknowledges the whole batch. If the handler fails or a
/// payload cannot be decoded, the container retries with smaller batches to isolate the failing
/// message. Only the failure of a single-message batch counts towards the redelivery limit.
///
/// The handler should process a batch atomically, because every message of a failed batch is
/// redelivered.
///
/// ```
/// use corriere::prelude::*;
///
/// #[corriere::main]
/// async fn main() -> Result<(), Error> {
///     let import = ListenerDef::new("import", async |rows: Batch<String>| {
///         println!("{} rows", rows.len())
///     });
///     let app = Application::without_config()
///         .add_listener(import.queue("rows").set("batch.size", "50"))
///         .start()
///         .await?;
///
///     app.template()?
///         .to("rows")
///         .convert_and_send_batch(&["a", "b", "c"])
///         .await?;
///     Ok(())
/// }
/// ```
///
/// # Headers and properties
///
/// The messages of a batch can have different headers, so read them from
/// [`deliveries`](Self::deliveries):
///
/// ```
/// use corriere::prelude::*;
///
/// #[jms_listener(queue = "tenant.rows")]
/// async fn print_tenants(rows: Batch<String>, _shutdown: Shutdown) {
///     for (row, delivery) in rows.iter().zip(rows.deliveries()) {
///         println!("{:?}: {row}", delivery.properties().get("tenant"));
///     }
/// }
/// ```
///
/// An argument that [describes one message](FromDelivery::DESCRIBES_ONE_MESSAGE) does not compile
/// beside a batch. This applies to a `#[header]`:
///
/// ```compile_fail,E0080
/// use corriere::prelude::*;
///
/// #[jms_listener(queue = "tenant.rows")]
/// async fn import(_rows: Batch<String>, #[header] _tenant: String) {}
/// ```
///
/// It also applies to types such as `Delivery`, `Message`, `Headers` and `Properties`:
///
/// ```compile_fail,E0080
/// use corriere::prelude::*;
///
/// #[jms_listener(queue = "tenant.rows")]
/// async fn import(_delivery: Delivery, _rows: Batch<String>) {}
/// ```
///
/// A closure follows the same rule:
///
/// ```compile_fail,E0080
/// use corriere::prelude::*;
///
/// let import = ListenerDef::new("import", async |_: Batch<String>, _: Properties| {});
/// ```
#[derive(Debug)]
pub struct Batch<T> {
    payloads: Vec<T>,
    deliveries: Vec<Delivery>,
}

impl<T> Batch<T> {
    /// Returns the received messages, in the same order as the payloads.
    #[must_use]
    pub fn deliveries(&self) -> &[Delivery] {
        &self.deliveries
    }
}

#[diagnostic::do_not_recommend]
impl<T: DeserializeOwned + Send> FromDelivery for Batch<T> {
    const IS_PAYLOAD: bool = true;
    const IS_BATCH: bool = true;

    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let deliveries = Vec::from_iter(invocation.deliveries().iter().map(Delivery::with_origin));
        let payloads = deliveries
            .iter()
            .map(|delivery| decode(invocation, delivery));
        Ok(Self {
            payloads: payloads.collect::<Result<_, _>>()?,
            deliveries,
        })
    }
}

impl<T> Deref for Batch<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.payloads
    }
}

impl<T> IntoIterator for Batch<T> {
    type Item = T;
    type IntoIter = std::vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.payloads.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a Batch<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.payloads.iter()
    }
}
