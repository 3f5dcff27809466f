//! The manual. If you are new, start with the [tutorial], or [add the layer to an existing service](existing).
//!
//! * Start: [Tutorial](tutorial) · [Add it to an existing service](existing) · [How it works](concepts) ·
//!   [Going live](production)
//! * Write handlers: [Writing a handler](handlers) · [A whole payment](payments) · [Calling other services](gateways) ·
//!   [Writing to your database](receipts) · [Refunds and recovery](recovery) · [Scopes](tenants) · [Clients](clients) ·
//!   [Plain mode](plain) · [Transactional mode](transactions)
//! * Integrate: [axum and layer order](layers) · [actix-web](actix) · [Webhooks](webhooks) · [gRPC](grpc) ·
//!   [HTML forms](forms) · [Queues and jobs](work) · [Other frameworks and platforms](recipes)
//! * Operate: [Choosing a store](stores) · [SQL stores](sql) · [Redis](redis) · [Monitoring](observability) ·
//!   [Runbook](operating) · [Migrating keys](migrating) · [Upgrading](upgrading)
//! * Look up: [Replays and refusals](behaviour) · [Keys and fingerprints](keys) · [Guarantees and tests](guarantees) ·
//!   [Performance](costs) · [Design and alternatives](questions)
//!
//! # Examples
//!
//! The examples and recipes that these pages name are in the folder `examples` of the crate's source.

#![cfg_attr(not(doc), allow(missing_docs, reason = "only rustdoc reads the pages, so editing one recompiles nothing"))]

// The first definition of a link wins. So `links.md`, which points into rustdoc, overrides the definitions at the end of
// each page, which point to files in the repository.

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/actix.md"))]
pub mod actix {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/behaviour.md"))]
pub mod behaviour {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/clients.md"))]
pub mod clients {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/concepts.md"))]
pub mod concepts {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/costs.md"))]
pub mod costs {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/existing.md"))]
pub mod existing {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/forms.md"))]
pub mod forms {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/gateways.md"))]
pub mod gateways {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/grpc.md"))]
pub mod grpc {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/guarantees.md"))]
pub mod guarantees {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/handlers.md"))]
pub mod handlers {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/keys.md"))]
pub mod keys {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/layers.md"))]
pub mod layers {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/migrating.md"))]
pub mod migrating {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/observability.md"))]
pub mod observability {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/operating.md"))]
pub mod operating {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/payments.md"))]
pub mod payments {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/plain.md"))]
pub mod plain {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/production.md"))]
pub mod production {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/questions.md"))]
pub mod questions {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/receipts.md"))]
pub mod receipts {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/recipes.md"))]
pub mod recipes {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/recovery.md"))]
pub mod recovery {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/redis.md"))]
pub mod redis {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/sql.md"))]
pub mod sql {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/stores.md"))]
pub mod stores {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/tenants.md"))]
pub mod tenants {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/transactions.md"))]
pub mod transactions {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/tutorial.md"))]
pub mod tutorial {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/upgrading.md"))]
pub mod upgrading {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/webhooks.md"))]
pub mod webhooks {}

#[cfg_attr(doc, doc = include_str!("guide/links.md"), doc = include_str!("../docs/work.md"))]
pub mod work {}

/// See [Design and alternatives](questions#when-is-something-else-better).
pub mod comparison {}

/// See [Other frameworks and platforms](recipes).
pub mod frameworks {}

/// See [Webhooks](webhooks), [gRPC](grpc), and [Keys and fingerprints](keys).
pub mod senders {}

/// See [Guarantees and tests](guarantees#what-is-tested).
pub mod tested {}
