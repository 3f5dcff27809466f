//! Runs the recipes of the guide that need other libraries: signed webhooks, gzip and AWS Lambda.

mod gzip;
mod lambda;
mod lambda_runtime;
mod webhooks;

#[allow(dead_code, reason = "the tests of the crate use the rest")]
#[path = "../../tests/support/two_instances.rs"]
mod two_instances;

// Their lines are short enough for the page that prints them.
#[rustfmt::skip]
mod recipes {
    pub mod lambda;
    pub mod lambda_main;
    pub mod webhooks;
}
