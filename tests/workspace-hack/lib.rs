//! An empty crate that only enables features of its dependencies. Its manifest explains why.
