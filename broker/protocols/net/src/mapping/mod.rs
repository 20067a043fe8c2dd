//! The mapping between JMS messages and protocols that have only string headers and an opaque body,
//! such as STOMP and HTTP. The user guide describes the mapping in its chapter on protocols.

mod body;
mod destination;
mod error;
mod headers;

pub use body::{BodyType, decode_body, encode_body, to_json};
pub use destination::{destination_prefix, parse_destination};
pub use error::{MappingError, excerpt, parse_value};
pub use headers::{
    MAX_HEADER_BYTES, MAX_HEADERS, content_type, is_reserved_header, property_text, set_header,
    visible_properties,
};
