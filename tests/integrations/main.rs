//! The target `integrations`: the crate combined with other libraries, and property tests. It needs no server.

/// The layers for clients, which add keys and retry.
mod client;

/// The layer among what it is used with: routers of axum, the layers of tower-http, forms, tonic, and OpenAPI documents.
mod ecosystem {
    mod forms;
    mod grpc;
    mod openapi;
    mod openapi_options;
    mod other_layers;
    mod resets;
    mod routers;
}

/// What holds for any bytes. The fuzz targets include the same files.
mod properties {
    mod connection;
    mod fingerprints;
    mod json_oracle;
    mod key_header;
    mod runs;
    mod semantic;
    mod stored_json;
    mod stored_response;
}
