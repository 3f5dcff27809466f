//! What the layer takes from a request: its body, its key, its scope and its fingerprint.

pub(crate) mod fingerprinter;
pub(crate) mod key_source;
pub(crate) mod scope;
pub(crate) mod upload;
