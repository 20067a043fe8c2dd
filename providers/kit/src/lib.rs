//! The provider kit.
