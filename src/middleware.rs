//! Run code around every handler with [`Middleware`], and decide what happens after a failure with an
//! [`ErrorHandler`].

pub use corriere_container::middleware::{
    ErrorHandler, HandlerPanic, HandlerTimeout, KeyStore, MemoryKeyStore, Middleware, Next, Pause,
    async_trait,
};
