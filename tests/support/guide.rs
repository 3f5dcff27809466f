//! The pages of the guide whose examples are doctests. CONTRIBUTING.md says how the others are run.

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

#[cfg(doctest)]
#[doc = include_str!("../docs/clients.md")]
mod clients {}

#[cfg(doctest)]
#[doc = include_str!("../docs/gateways.md")]
mod gateways {}

#[cfg(doctest)]
#[doc = include_str!("../docs/handlers.md")]
mod handlers {}

#[cfg(doctest)]
#[doc = include_str!("../docs/layers.md")]
mod layers {}

#[cfg(doctest)]
#[doc = include_str!("../docs/migrating.md")]
mod migrating {}

#[cfg(doctest)]
#[doc = include_str!("../docs/operating.md")]
mod operating {}

#[cfg(doctest)]
#[doc = include_str!("../docs/plain.md")]
mod plain {}

#[cfg(doctest)]
#[doc = include_str!("../docs/receipts.md")]
mod receipts {}

#[cfg(doctest)]
#[doc = include_str!("../docs/recovery.md")]
mod recovery {}

#[cfg(doctest)]
#[doc = include_str!("../docs/transactions.md")]
mod transactions {}

#[cfg(doctest)]
#[doc = include_str!("../docs/upgrading.md")]
mod upgrading {}
