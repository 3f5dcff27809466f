//! What the layer reads from a request to tell a retry from a new request.
//!
//! * `key_source` finds the idempotency key, which a client repeats in each retry.
//! * `scope` finds the user or tenant that the key belongs to. Scope and key select a record in the store.
//! * `upload` buffers the body.
//! * `fingerprinter` hashes the request. That hash shows whether the record was created for the same request.
//!
//! `guard::read` calls these modules before the first store call.

pub(crate) mod fingerprinter;
pub(crate) mod key_source;
pub(crate) mod scope;
pub(crate) mod upload;
