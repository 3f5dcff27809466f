//! What the layer reads from a request: its key, its [scope](../../ARCHITECTURE.md#glossary), its body and its
//! fingerprint.
//!
//! The scope and the key select a record in the store, and the fingerprint shows whether that record was created for
//! the same request. `guard::read` calls these modules before the record is claimed.

pub(crate) mod fingerprinter;
pub(crate) mod key_source;
pub(crate) mod scope;
pub(crate) mod upload;
