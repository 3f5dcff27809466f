//! Finds the shards of a Redis cluster, and a key that leads to each of them.
//!
//! A cluster hashes each key to one of 16,384 *slots*, and each slot belongs to one primary. A *shard* is a primary
//! with its slots. If a key has a *hash tag*, a part in braces, only that part is hashed.
//!
//! `SCAN` covers only one node, so the [scan](super) goes through the shards one by one. Its cursor holds the index of
//! a shard and a checksum of all slots, so the same cluster must always give the same order.

use std::{collections::BTreeMap, ops::RangeInclusive};

use redis::{
    Value,
    cluster_routing::{RoutingInfo, SingleNodeRoutingInfo, Slot},
    from_redis_value,
};

use crate::store::{
    StoreError,
    redis::{Cluster, adapter::store_error},
};

/// A primary of a cluster and its slots. A single server counts as one shard without an ID or slots.
#[derive(Default)]
pub(super) struct Shard {
    pub(super) node_id: String,
    /// The ranges of slots, in ascending order.
    pub(super) slots: Vec<RangeInclusive<u16>>,
}

impl Shard {
    /// Returns a *probe key*: a Redis key with this prefix that belongs to this shard, and does not have to exist.
    ///
    /// The driver's map of the cluster may be outdated, and no node redirects `SCAN`. But a command with this key is
    /// redirected, which corrects the map, and takes the rest of its pipeline along. The prefix lets a user with access
    /// to only the store's keys use it.
    ///
    /// The key ends with the lowest suitable number from `first_number` on. Returns `None` for a single server, and if
    /// a hash tag in the prefix ties all keys to another shard.
    pub(super) fn probe_key(&self, prefix: &str, first_number: u32) -> Option<String> {
        if self.slots.is_empty() {
            return None;
        }
        let key_with = |number: u64| format!("{prefix}probe:{number}");
        let first_number = u64::from(first_number);

        // Keys that differ in their last bit share a slot only if they have a hash tag. All numbers then lead to that
        // slot, so a search for another one would never end.
        let has_hash_tag = Slot::for_key(key_with(0)) == Slot::for_key(key_with(1));
        if has_hash_tag {
            let key = key_with(first_number);
            return self.owns(&key).then_some(key);
        }
        (first_number..).map(key_with).find(|key| self.owns(key))
    }

    fn owns(&self, key: &str) -> bool {
        let key_slot = Slot::for_key(key);
        let mut own_slots = self.slots.iter().cloned().flatten();
        own_slots.any(|slot| Slot::new(slot) == Some(key_slot))
    }

    /// Returns the lowest slot of a cluster's shard. Panics for a single server, which has no slots.
    pub(super) fn first_slot(&self) -> u16 {
        *self.slots[0].start()
    }
}

/// Asks a cluster for its shards, and returns them in the order of their slots.
pub(super) async fn fetch_shards(cluster: &Cluster) -> Result<Vec<Shard>, StoreError> {
    let mut command = redis::cmd("CLUSTER");
    command.arg("SLOTS");
    let any_primary = RoutingInfo::SingleNode(SingleNodeRoutingInfo::RandomPrimary);
    let reply = cluster.route(command, any_primary).await.map_err(store_error)?;
    let entries: Vec<Vec<Value>> = from_redis_value(reply).map_err(StoreError::unavailable)?;

    let mut slots_by_node = BTreeMap::<String, Vec<_>>::new();
    for entry in entries {
        // An entry is one range of slots. Replicas follow the primary, and newer versions have more node fields.
        if let [Value::Int(first_slot), Value::Int(last_slot), Value::Array(primary), ..] = &entry[..]
            && let [_host, _port, node_id, ..] = &primary[..]
            && let Ok(node_id) = from_redis_value(node_id.clone())
        {
            slots_by_node.entry(node_id).or_default().push(*first_slot as u16..=*last_slot as u16);
        }
    }

    let mut shards = Vec::new();
    for (node_id, mut slots) in slots_by_node {
        slots.sort_by_key(|range| *range.start());
        shards.push(Shard { node_id, slots });
    }
    shards.sort_by_key(Shard::first_slot);
    Ok(shards)
}
