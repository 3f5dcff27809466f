//! Runs the recipes of the guide that need other libraries: signed webhooks, gzip and AWS Lambda.

mod gzip;
mod lambda;
mod lambda_runtime;
mod webhooks;

#[allow(dead_code, reason = "the tests of the crate use the rest")]
#[path = "../../support/two_instances.rs"]
mod two_instances;

#[path = "../../../examples/recipes"]
mod recipes {
    #[rustfmt::skip]
    pub mod standard_webhooks;

    #[expect(dead_code, reason = "`main` needs a database server, so the tests call `serve` themselves")]
    pub mod lambda {
        include!("../../../examples/recipes/lambda.rs");

        fn routes() -> Router {
            Router::new()
        }

        fn caller(_: &http::request::Parts) -> Option<tower_idempotency::Scope> {
            None
        }
    }
}
