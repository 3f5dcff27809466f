//! Warns about MySQL-compatible servers and clusters whose locks do not cover all writers.

use super::{
    protocol::Message,
    session::Table,
    statements::{BEGIN, COMMIT, TAG},
};
use crate::store::{
    StoreError,
    sql::{rows::Columns, server::MAINTENANCE_TIMEOUT},
};

/// The result omits the variables that a server does not have.
const SETTINGS: &str = "show variables where variable_name in \
    ('wsrep_on', 'group_replication_single_primary_mode')";

/// The names by which unsupported servers identify themselves in their version string.
const UNSUPPORTED: [&str; 3] = ["PlanetScale", "TiDB", "Vitess"];

impl Table {
    pub(super) async fn warn_of_topology(&self) -> Result<(), StoreError> {
        let mut session = self.acquire().await?;
        // Sent in an explicit transaction, so that none stays open in a session without `autocommit`.
        let ask = Message::plain(format!("{BEGIN}; {TAG}select 'version', version(); {SETTINGS}; {COMMIT}"));
        let replies = self.send(&mut session, MAINTENANCE_TIMEOUT, ask).await?;
        for row in replies.iter().flat_map(|reply| &reply.rows) {
            let [name, value] = [row.bytes(0)?, row.bytes(1)?].map(Option::unwrap_or_default);
            if let Some(warning) = warning(&String::from_utf8_lossy(&name), &String::from_utf8_lossy(&value)) {
                self.connections.warn_once(&warning);
            }
        }
        Ok(())
    }
}

fn warning(setting: &str, value: &str) -> Option<String> {
    let cluster = match (setting, value) {
        ("wsrep_on", "ON") => "Galera",
        ("group_replication_single_primary_mode", "OFF") => "Group Replication with several primaries",
        ("version", _) => {
            let name = UNSUPPORTED.iter().find(|name| value.contains(**name))?;
            return Some(format!("the server is {name}, which is not supported, so a request may run twice"));
        }
        _ => return None,
    };
    Some(format!(
        "the server uses {cluster}, whose locks apply only to one node, so a request can run twice if instances write \
         to different nodes. Connect all instances to the same node"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_with_several_primaries_gets_a_warning() {
        assert!(warning("group_replication_single_primary_mode", "OFF").unwrap().contains("one node"));
        assert_eq!(warning("group_replication_single_primary_mode", "ON"), None);
    }
}
