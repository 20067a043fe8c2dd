//! Responses to commands.

use super::{Structure, Throwable};
use crate::codec::loose::describe;

describe! {
    /// A successful response with no result.
    command 30 Response {
        /// The command id of the request.
        correlation_id: i32,
    }

    /// An error response.
    command 31 ExceptionResponse {
        /// The command id of the request.
        correlation_id: i32,
        /// The exception that describes why the request failed.
        exception: Option<Throwable>,
    }

    /// A successful response that carries a single OpenWire data structure as its result.
    command 32 DataResponse {
        /// The command id of the request.
        correlation_id: i32,
        /// The structure returned as the result of the request.
        data: Option<Structure>,
    }

    /// A successful response that carries an array of structures.
    command 33 DataArrayResponse {
        /// The command id of the request.
        correlation_id: i32,
        /// The structures returned as the result of the request.
        data: Option<Vec<Structure>>,
    }

    /// A successful response that carries an integer.
    command 34 IntegerResponse {
        /// The command id of the request.
        correlation_id: i32,
        /// The integer returned as the result of the request.
        result: i32,
    }
}

impl IntegerResponse {
    /// The prepare result for an XA branch that still has to be committed or rolled back.
    pub const XA_OK: i32 = 0;
    /// The prepare result for a read-only XA branch, which needs no commit (`XA_RDONLY`).
    pub const XA_READ_ONLY: i32 = 3;
}
