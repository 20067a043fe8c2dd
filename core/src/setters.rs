//! Setters for `#[non_exhaustive]` options, which other crates cannot build with a struct
//! expression.

/// Defines a chainable method for each `method(field: Type)`. The argument is converted with
/// [`Into`], so a `T` can set an `Option<T>`.
macro_rules! setters {
    ($($method:ident($field:ident: $type:ty);)*) => {$(
        #[doc = concat!("Sets [`", stringify!($field), "`](Self::", stringify!($field), ").")]
        #[must_use]
        pub fn $method(mut self, $field: $type) -> Self {
            self.$field = $field.into();
            self
        }
    )*};
}

pub(crate) use setters;
