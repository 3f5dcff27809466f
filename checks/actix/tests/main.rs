//! The promises of the layer in actix-web, over real sockets.

mod bodies;
mod disconnects;
mod handlers;
#[rustfmt::skip]
#[path = "../../../tests/api/release_6393538_actix.rs"]
mod release_6393538;
mod support;
