//! The bean that an extension defines for a data source.

use std::fmt;

use crate::beans::{BeanConstructor, BeanRequest};

/// The bean of a data source.
pub struct DataSourceBean {
    /// The types that it can be injected as. After an error, these are all that it might have had.
    pub types: Vec<BeanRequest>,
    /// The constructor, or `None` after an error that has been reported.
    pub constructor: Option<BeanConstructor>,
}

impl fmt::Debug for DataSourceBean {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataSourceBean").field("types", &self.types).finish_non_exhaustive()
    }
}
