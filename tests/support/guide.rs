//! The pages of the guide whose examples are doctests. CONTRIBUTING.md says how the others are run.

#[cfg(feature = "postgres")]
#[doc = include_str!("../../README.md")]
mod readme {}

#[cfg(feature = "integrations")]
#[doc = include_str!("../../docs/behaviour.md")]
mod behaviour {}

#[cfg(feature = "postgres")]
#[doc = include_str!("../../docs/handlers.md")]
mod handlers {}

#[doc = include_str!("../../docs/operating.md")]
mod operating {}

#[cfg(feature = "postgres")]
#[doc = include_str!("../../docs/production.md")]
mod production {}

#[cfg(feature = "postgres")]
#[doc = include_str!("../../docs/recovery.md")]
mod recovery {}

#[cfg(feature = "sqlite")]
#[doc = include_str!("../../docs/transactions.md")]
mod transactions {}

#[doc = include_str!("../../docs/upgrading.md")]
mod upgrading {}
