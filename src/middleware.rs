//! Run code around every handler with [`Middleware`], and decide what happens after a failure with
//! an [`ErrorHandler`]. Change or reject outgoing messages with [`SendMiddleware`].

pub use corriere_container::middleware::{
    ErrorHandler, HandlerPanic, HandlerTimeout, KeyStore, MemoryKeyStore, Middleware, Next, Pause,
    async_trait,
};
pub use corriere_templates::send_middleware::{
    Outgoing, SendMiddleware, SendMiddlewareError, SendRejection, with_current_input,
};
