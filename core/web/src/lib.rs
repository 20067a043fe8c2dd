//! What the service's console and the broker's console share: their styles and widgets, and the
//! checks of a request.

mod assets;
mod edit;
mod json;
mod protection;
mod rejection;

pub use assets::{Asset, asset_router};
pub use edit::check_stays_json;
pub use json::{MAX_VALUES, count_values};
pub use protection::{add_security_headers, header, is_cross_origin, is_trusted_host};
pub use rejection::explain_rejection;
