//! Macros that generate the methods of a [`serde::Serializer`]. A serializer needs a method for
//! each type in serde's data model.

/// Defines methods that evaluate an expression of their arguments.
macro_rules! convert {
    ($($method:ident($($argument:tt: $type:ty),*) => $result:expr;)*) => {$(
        fn $method(self, $($argument: $type),*) -> Result<Self::Ok, Self::Error> {
            $result
        }
    )*};
}

/// Defines methods that serialise the value inside a wrapper. The value follows the listed
/// arguments.
macro_rules! forward {
    ($($method:ident($($type:ty),*);)*) => {$(
        fn $method<T>(self, $(_: $type,)* value: &T) -> Result<Self::Ok, Self::Error>
        where
            T: Serialize + ?Sized,
        {
            value.serialize(self)
        }
    )*};
}

/// Defines methods that fail, grouped by their error. `->` names the associated type that a method
/// returns.
macro_rules! reject {
    ($($error:expr => { $($method:ident $(<$value:ident>)? ($($type:ty),*) -> $ok:ident;)+ })*) => {$($(
        fn $method $(<$value: Serialize + ?Sized>)? (self, $(_: $type),*) -> Result<Self::$ok, Self::Error> {
            Err($error)
        }
    )+)*};
}

pub(super) use {convert, forward, reject};
