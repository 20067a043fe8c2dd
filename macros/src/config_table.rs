//! Implements `#[derive(Table)]`. The attributes are documented on the `Table` trait of
//! `corriere-config`.

use proc_macro2::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::punctuated::Punctuated;
use syn::{Attribute, Error, Expr, ExprLit, Field, ItemStruct, Lit, Meta, Result, Token};

pub(crate) fn expand(item: TokenStream) -> TokenStream {
    syn::parse2(item)
        .and_then(|item| table(&item))
        .unwrap_or_else(Error::into_compile_error)
}

fn table(item: &ItemStruct) -> Result<TokenStream> {
    let ty = &item.ident;
    let mut options = Options::parse(&item.attrs, "table")?;
    let fields = item.fields.iter().map(field).collect::<Result<Vec<_>>>()?;
    let keys: Vec<_> = fields
        .iter()
        .filter_map(|field| field.keys.as_ref())
        .collect();
    let reads = fields.iter().map(|field| &field.read);
    let names = item.fields.iter().map(|field| &field.ident);
    let values: Vec<_> = (0..fields.len())
        .map(|index| format_ident!("value_{index}"))
        .collect();

    let mut result = quote!(Self { #(#names: #values?),* });
    result = if options.flag("finish") {
        quote!(#result.finish(table))
    } else {
        quote!(Some(#result))
    };
    let mut output = quote! {
        impl ::corriere_config::table::Table for #ty {
            const KEYS: &'static [::corriere_config::schema::KeySchema] = {
                const PARTS: &[&[::corriere_config::schema::KeySchema]] = &[#(#keys),*];
                &::corriere_config::schema::concat::<{ ::corriere_config::schema::total_length(PARTS) }>(PARTS)
            };

            fn read(table: &::corriere_config::reader::TableReader<'_>) -> Option<Self> {
                // Read every field before giving up, so that all errors are reported.
                #(let #values = #reads;)*
                #result
            }
        }
    };
    if options.flag("default") {
        output.extend(quote! {
            impl Default for #ty {
                fn default() -> Self {
                    ::corriere_config::table::defaults()
                }
            }
        });
    }
    if let Some(name) = options.value("name") {
        let shape = options
            .value("shape")
            .map_or_else(|| quote!(Single), ToTokens::into_token_stream);
        let description = description(&item.attrs, ty)?;
        output.extend(quote! {
            const _: () = {
                #[allow(unsafe_code, reason = "linkme uses `link_section`")]
                #[linkme::distributed_slice(::corriere_config::schema::TABLES)]
                static SCHEMA: ::corriere_config::schema::TableSchema = ::corriere_config::schema::TableSchema {
                    name: #name,
                    shape: ::corriere_config::schema::Shape::#shape,
                    description: #description,
                    keys: <#ty as ::corriere_config::table::Table>::KEYS,
                };
                #[cfg(all(windows, target_env = "gnu"))]
                inventory::submit!(::corriere_config::schema::LinkerRoot { _schema: &SCHEMA });
            };
        });
    }
    options.reject_rest()?;
    Ok(output)
}

/// The code for one field.
struct FieldCode {
    /// A slice with the field's keys, or `None` if the field is not a key.
    keys: Option<TokenStream>,
    /// An expression that reads the field from `table`, as an `Option`.
    read: TokenStream,
}

fn field(field: &Field) -> Result<FieldCode> {
    let Some(ident) = &field.ident else {
        return Err(Error::new_spanned(field, "expected a named field"));
    };
    let ty = &field.ty;
    let mut options = Options::parse(&field.attrs, "key")?;
    if let Some(function) = options.value("computed") {
        options.reject_rest()?;
        return Ok(FieldCode {
            keys: None,
            read: quote!(Some(#function(table))),
        });
    }
    if options.flag("flatten") {
        let mut keys = quote!(<#ty as ::corriere_config::table::Table>::KEYS);
        if options.flag("inherited") {
            keys = quote!(&::corriere_config::schema::inherited::<{ #keys.len() }>(#keys));
        }
        options.reject_rest()?;
        return Ok(FieldCode {
            keys: Some(keys),
            read: quote!(<#ty as ::corriere_config::table::Table>::read(table)),
        });
    }

    let name = match options.value("name") {
        Some(name) => name.into_token_stream(),
        None => ident.to_string().into_token_stream(),
    };
    let description = description(&field.attrs, ident)?;
    let mut key = quote!(::corriere_config::field::key::<#ty>(#name, #description));
    for option in options.0 {
        key.extend(match option {
            Meta::Path(method) => quote!(.#method()),
            Meta::NameValue(pair)
                if pair.path.is_ident("default") || pair.path.is_ident("activemq") =>
            {
                let method = &pair.path;
                let text = toml_text(&pair.value);
                quote!(.#method(#text))
            }
            Meta::NameValue(pair) => {
                let method = &pair.path;
                let value = &pair.value;
                quote!(.#method(#value))
            }
            Meta::List(list) => {
                return Err(Error::new_spanned(
                    list,
                    "expected `name` or `name = value`",
                ));
            }
        });
    }
    let read = quote!(<#ty as ::corriere_config::field::Field>::read(table, <Self as ::corriere_config::table::Table>::key(#name)));
    Ok(FieldCode {
        keys: Some(quote!(&[#key])),
        read,
    })
}

/// Formats a literal, or an array of literals, as TOML.
fn toml_text(value: &Expr) -> String {
    match value {
        Expr::Array(array) => {
            format!(
                "[{}]",
                array
                    .elems
                    .iter()
                    .map(toml_text)
                    .collect::<Vec<_>>()
                    .join(", ")
            )
        }
        Expr::Lit(ExprLit {
            lit: Lit::Int(number),
            ..
        }) => number.base10_digits().to_owned(),
        other => other.to_token_stream().to_string(),
    }
}

/// Returns the first paragraph of the doc comment of `item`, as one line.
fn description(attributes: &[Attribute], item: &impl ToTokens) -> Result<String> {
    let mut lines = Vec::new();
    for attribute in attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident("doc"))
    {
        if let Expr::Lit(ExprLit {
            lit: Lit::Str(line),
            ..
        }) = &attribute.meta.require_name_value()?.value
        {
            lines.push(line.value().trim().to_owned());
        }
    }
    match lines.split(String::is_empty).next() {
        Some(paragraph) if !paragraph.is_empty() => Ok(paragraph.join(" ")),
        _ => Err(Error::new_spanned(
            item,
            "missing doc comment; it is the text of the configuration reference",
        )),
    }
}

/// The arguments of the `#[table(…)]` or `#[key(…)]` attributes of an item that have not been used
/// yet.
struct Options(Vec<Meta>);

impl Options {
    fn parse(attributes: &[Attribute], name: &str) -> Result<Self> {
        let mut options = Vec::new();
        for attribute in attributes
            .iter()
            .filter(|attribute| attribute.path().is_ident(name))
        {
            options.extend(
                attribute.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated)?,
            );
        }
        Ok(Self(options))
    }

    fn flag(&mut self, name: &str) -> bool {
        let count = self.0.len();
        self.0
            .retain(|option| !matches!(option, Meta::Path(path) if path.is_ident(name)));
        self.0.len() < count
    }

    fn value(&mut self, name: &str) -> Option<Expr> {
        let index = self
            .0
            .iter()
            .position(|option| option.path().is_ident(name))?;
        let value = self.0[index].require_name_value().ok()?.value.clone();
        self.0.remove(index);
        Some(value)
    }

    fn reject_rest(self) -> Result<()> {
        match self.0.first() {
            Some(option) => Err(Error::new_spanned(
                option,
                "this option does not apply here",
            )),
            None => Ok(()),
        }
    }
}
