//! Work within other work: a `Once` within a run, and a layer within a layer.

pub(super) mod copies;
pub(super) mod inner_layer;
pub(super) mod inner_once;
