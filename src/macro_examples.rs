//! Runs the examples of the attribute macros as doctests. The examples cannot run in
//! `corriere-macros`, because that crate cannot depend on `corriere`.

#[doc = include_str!("../macros/src/examples/bean.md")]
mod bean {}

#[doc = include_str!("../macros/src/examples/jms_listener.md")]
mod jms_listener {}

#[doc = include_str!("../macros/src/examples/jms_listeners.md")]
mod jms_listeners {}

#[doc = include_str!("../macros/src/examples/main.md")]
mod main {}

#[doc = include_str!("../macros/src/examples/repeated_listener.md")]
mod repeated_listener {}

#[cfg(feature = "sql")]
#[doc = include_str!("../macros/src/examples/saga.md")]
mod saga {}

#[doc = include_str!("../macros/src/examples/scheduled.md")]
mod scheduled {}

#[cfg(feature = "testing")]
#[doc = include_str!("../macros/src/examples/test.md")]
mod test {}
