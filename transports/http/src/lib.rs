//! REST and Ajax messaging for Corriere.
