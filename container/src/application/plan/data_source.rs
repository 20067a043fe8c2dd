//! The bean that an extension defines for a data source.

use std::fmt;

use crate::beans::{BeanConstructor, BeanRequest};

/// The bean of a data source.
pub struct DataSourceBean {
    /// The types that the bean can be injected as. After a configuration error, the list contains
    /// every type that the bean might have had.
    pub types: Vec<BeanRequest>,
    /// The bean's constructor, or `None` if an error has already been reported.
    pub constructor: Option<BeanConstructor>,
}

impl fmt::Debug for DataSourceBean {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataSourceBean")
            .field("types", &self.types)
            .finish_non_exhaustive()
    }
}
