//! How the layer is put in front of what poem and salvo call an endpoint and a handler.

// Their lines are short enough for the page that prints them.
#[rustfmt::skip]
pub mod in_poem;
#[rustfmt::skip]
pub mod in_salvo;
