//! Parses `#[header("name")]` on the arguments of a listener.

use darling::{Error, Result};
use syn::{Attribute, FnArg, GenericArgument, LitStr, Meta, PathArguments, Type};

use crate::argument::{has_name, plain_name};

/// Removes the `#[header]` attribute from an argument and returns the name of the header, if any.
pub(super) fn take_header_name(input: &mut FnArg) -> Result<Option<String>> {
    let FnArg::Typed(argument) = input else {
        return Ok(None);
    };
    let attributes: Vec<Attribute> = argument
        .attrs
        .extract_if(.., |attribute| has_name(attribute, "header"))
        .collect();
    let attribute = match attributes.as_slice() {
        [] => return Ok(None),
        [attribute] => attribute,
        [_, second, ..] => {
            return Err(Error::custom(
                "duplicate `#[header]` attribute; use one argument for each header",
            )
            .with_span(second));
        }
    };
    let name = match &attribute.meta {
        Meta::Path(_) => plain_name(&argument.pat),
        Meta::List(list) => list.parse_args::<LitStr>().ok().map(|name| name.value()),
        Meta::NameValue(_) => None,
    };
    name.filter(|name| !name.is_empty())
        .map(Some)
        .ok_or_else(|| {
            Error::custom("`#[header]` requires a header name; expected `#[header(\"name\")]`")
                .with_span(attribute)
        })
}

/// Returns whether `ty` is `Header<T>` or `Option<Header<T>>`. Corriere has no such type, but users
/// coming from other frameworks may write it instead of `#[header]`.
pub(super) fn is_header_wrapper(ty: &Type) -> bool {
    let Type::Path(ty) = ty else { return false };
    let Some(segment) = ty.path.segments.first() else {
        return false;
    };
    let PathArguments::AngleBracketed(generics) = &segment.arguments else {
        return false;
    };
    let Some(GenericArgument::Type(inner)) = generics.args.first() else {
        return false;
    };
    segment.ident == "Header" || (segment.ident == "Option" && is_header_wrapper(inner))
}
