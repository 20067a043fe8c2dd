//! Describe an application's listeners in an AsyncAPI document.

pub use corriere_container::asyncapi::document;
