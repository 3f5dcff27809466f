//! The promises of the layer in actix-web, over real sockets.

mod bodies;
mod disconnects;
mod handlers;
mod support;
