//! Converts between the types of [`crate::kv`] and the messages of `proto/chainfire`.
//!
//! All conversions are here, so that services, client and log agree on them. Nothing is copied: keys and values are
//! reference-counted bytes. Input from outside is never trusted: a missing or unknown field results in
//! [`crate::kv::KvError::Malformed`], which names the field. It is never replaced by a guess.

mod command;
mod kv;
mod status;

pub use command::{decode_txn_response, encode_txn_response, txn_from_command, txn_to_command};
pub use status::{CallKind, error_from_status, is_store_error, status_from_error};

/// The maximum size of a request. It is well above every limit of [`crate::kv::Limits`], so that a request that is too
/// large gets the error of the specific limit.
pub const MAX_REQUEST_BYTES: usize = 16 * 1024 * 1024;
