//! The pages of the guide whose examples are doctests. CONTRIBUTING.md says how the others are run.

#[cfg(feature = "postgres")]
#[doc = include_str!("../../README.md")]
mod readme {}

#[cfg(feature = "integrations")]
#[doc = include_str!("../../docs/clients.md")]
mod clients {}

#[doc = include_str!("../../docs/gateways.md")]
mod gateways {}

#[cfg(feature = "sql")]
#[doc = include_str!("../../docs/handlers.md")]
mod handlers {}

#[doc = include_str!("../../docs/layers.md")]
mod layers {}

#[doc = include_str!("../../docs/migrating.md")]
mod migrating {}

#[doc = include_str!("../../docs/operating.md")]
mod operating {}

#[doc = include_str!("../../docs/plain.md")]
mod plain {}

#[cfg(feature = "postgres")]
#[doc = include_str!("../../docs/receipts.md")]
mod receipts {}

#[cfg(feature = "postgres")]
#[doc = include_str!("../../docs/recovery.md")]
mod recovery {}

#[cfg(feature = "sqlite")]
#[doc = include_str!("../../docs/transactions.md")]
mod transactions {}

#[doc = include_str!("../../docs/upgrading.md")]
mod upgrading {}
