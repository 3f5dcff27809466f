//! Generates tonic's client and server for the messages in `payments.rs`. This way needs no `protoc`.

use tonic_build::manual::{Builder, Method, Service};

fn main() {
    Builder::new().compile(&[service("Payments", "charge", "Charge"), service("Prices", "quote", "Quote")]);
}

fn service(name: &str, function: &str, route: &str) -> Service {
    let method = Method::builder()
        .name(function)
        .route_name(route)
        .input_type("super::ChargeRequest")
        .output_type("super::ChargeReply")
        .codec_path("tonic_prost::ProstCodec");
    Service::builder().package("payments.v1").name(name).method(method.build()).build()
}
