//! Warns at startup about MySQL-compatible servers and clusters on which a request could run twice.
//!
//! If two requests have the same idempotency key, both try to insert its row, and the server's locks let only one
//! succeed. In a cluster with several writable nodes, such as Galera, a lock applies to one node only. Two instances
//! that use different nodes could then both run the request. The [`UNSUPPORTED_PRODUCTS`] get a warning too.
//!
//! `MySqlStore::check` calls this module.

use super::{
    dialect::Table,
    protocol::{Message, TAG},
    session::{BEGIN, COMMIT},
};
use crate::store::{
    StoreError,
    sql::{rows::Columns, server::MAINTENANCE_TIMEOUT},
};

/// Selects the version as if it were a variable, so that its row looks like those of [`SHOW_CLUSTER_VARIABLES`].
const SELECT_VERSION: &str = "select 'version', version()";

/// Returns a row for each of these variables that the server has.
const SHOW_CLUSTER_VARIABLES: &str = "show variables where variable_name in \
    ('wsrep_on', 'group_replication_single_primary_mode')";

// The columns of both statements.
const NAME_COLUMN: usize = 0;
const VALUE_COLUMN: usize = 1;

/// The names by which unsupported servers identify themselves in their version string.
const UNSUPPORTED_PRODUCTS: [&str; 3] = ["PlanetScale", "TiDB", "Vitess"];

impl Table {
    /// Logs a warning if the server is an unsupported product, or belongs to a cluster with several writers.
    pub(super) async fn warn_of_topology(&self) -> Result<(), StoreError> {
        let mut session = self.acquire().await?;
        // The transaction is explicit, so that none stays open in a session without `autocommit`.
        let message = Message::from_sql(format!("{BEGIN}; {TAG}{SELECT_VERSION}; {SHOW_CLUSTER_VARIABLES}; {COMMIT}"));
        let replies = self.send(&mut session, MAINTENANCE_TIMEOUT, message).await?;

        for row in replies.iter().flat_map(|reply| &reply.rows) {
            let name = row.bytes(NAME_COLUMN)?.unwrap_or_default();
            let value = row.bytes(VALUE_COLUMN)?.unwrap_or_default();
            if let Some(warning) = warning_for(&String::from_utf8_lossy(&name), &String::from_utf8_lossy(&value)) {
                self.connections.warn_once(&warning);
            }
        }
        Ok(())
    }
}

/// Returns the warning that this value of a server variable calls for, if any.
fn warning_for(variable: &str, value: &str) -> Option<String> {
    match (variable, value) {
        ("version", version) => product_warning(version),
        // `wsrep` is the replication interface of Galera.
        ("wsrep_on", "ON") => Some(cluster_warning("Galera")),
        ("group_replication_single_primary_mode", "OFF") => {
            Some(cluster_warning("Group Replication with several primaries"))
        }
        _ => None,
    }
}

fn product_warning(version: &str) -> Option<String> {
    let product = UNSUPPORTED_PRODUCTS.into_iter().find(|product| version.contains(product))?;
    Some(format!("the server is {product}, which is not supported, so a request may run twice"))
}

fn cluster_warning(cluster: &str) -> String {
    format!(
        "the server uses {cluster}, whose locks apply only to one node, so a request can run twice if instances write \
         to different nodes. Connect all instances to the same node"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_with_several_primaries_gets_a_warning() {
        assert!(warning_for("group_replication_single_primary_mode", "OFF").unwrap().contains("one node"));
        assert_eq!(warning_for("group_replication_single_primary_mode", "ON"), None);
    }
}
