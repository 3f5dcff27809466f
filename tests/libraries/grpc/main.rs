//! The recipes and the advice of docs/grpc.md, each under the failure that it is meant for.

mod connect;
mod defaults;
mod interceptor;
mod once;
mod payments;
mod retry;

#[expect(dead_code, reason = "these tests need only some of its failures")]
#[path = "../../support/proxy.rs"]
mod proxy;

/// The recipes, whose lines are as short as those of the guide's examples.
#[rustfmt::skip]
#[path = "../../../examples/recipes"]
mod recipes {
    use self::tonic_interceptor::Caller;
    use crate::payments::{ChargeReply, ChargeRequest, Gateway, Payments, PaymentsClient};

    pub mod tonic_interceptor;
    pub mod tonic_once;
    pub mod tonic_retry;
}
