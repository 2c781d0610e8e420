//! Updates the records of [standby groups](crate::lease), and points each group's pool at its active instance.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use redirector_config::{BackendConfig, BackendState, PoolConfig};
use redirector_types::node::NodeId;

use super::{ClusterState, CommandError, LogIndex, OneActive};
use crate::lease::{Change, GroupRecord, Host, Successor, View};

impl ClusterState {
    fn group_config(&self, name: &str) -> Option<&PoolConfig> {
        let mut pools = self.config.content.objects.pools().iter().map(Arc::as_ref);
        pools.find(|pool| pool.name == name && pool.group.is_some())
    }

    /// Returns the instances of a group: each backend with its node.
    fn instances<'a>(&'a self, pool: &'a PoolConfig) -> impl Iterator<Item = (NodeId, &'a BackendConfig)> {
        let members = self.config.content.objects.members();
        pool.backends
            .iter()
            .filter_map(|backend| Some((members.iter().find(|member| member.address == backend.address)?.id, backend)))
    }

    /// Returns what the instances of each group need to know.
    pub fn group_views(&self) -> BTreeMap<String, View> {
        self.groups.iter().filter_map(|(name, record)| Some((name.clone(), self.group_view(name, record)?))).collect()
    }

    fn group_view(&self, name: &str, record: &GroupRecord) -> Option<View> {
        let pool = self.group_config(name)?;
        let objects = &self.config.content.objects;
        let hosts = self.instances(pool).map(|(node, backend)| {
            let is_draining =
                self.members.get(&node).is_none_or(|member| member.draining) || backend.state != BackendState::Active;
            let is_last_resort = is_draining || !self.is_up(node);
            (node, Host { name: self.name(node), address: backend.address, is_last_resort, is_draining })
        });
        // The state has the address with which a member joined, so prefer the configured one. A voter without a valid
        // address must still count towards the quorum.
        let voters = self.voters().map(|node| {
            let mut address = self.members[&node].address.parse().unwrap_or(SocketAddr::from(([0; 4], 0)));
            address.set_ip(objects.address_of(node).unwrap_or(address.ip()));
            (node, address)
        });
        Some(View {
            record: record.clone(),
            lease: pool.group?.lease(objects.heartbeat_timeout()),
            port: pool.group?.port,
            voters: voters.collect(),
            hosts: hosts.collect(),
        })
    }

    /// Returns the standby groups whose lease a node holds.
    pub fn groups_held_by(&self, node: NodeId) -> impl Iterator<Item = (&String, &GroupRecord)> {
        self.groups.iter().filter(move |(_, record)| record.holder_node() == Some(node))
    }

    /// Returns whether a node holds the lease of any standby group.
    pub(crate) fn holds_lease(&self, node: NodeId) -> bool {
        self.groups_held_by(node).next().is_some()
    }

    /// Returns the record of a group that has an instance on a node.
    fn group_record(&mut self, name: &str, node: NodeId) -> Result<&mut GroupRecord, CommandError> {
        let pool = self.group_config(name).ok_or_else(|| CommandError::NoGroup(name.to_owned()))?;
        let has_instance = self.instances(pool).any(|(id, _)| id == node);
        let record = self.groups.get_mut(name).filter(|_| has_instance);
        record.ok_or_else(|| CommandError::NoInstance(name.to_owned(), node))
    }

    pub(super) fn change_group(
        &mut self,
        index: LogIndex,
        name: &str,
        node: NodeId,
        change: &Change,
    ) -> Result<(), CommandError> {
        self.group_record(name, node)?.apply(index.0, node, change)?;
        self.follow_groups(index);
        Ok(())
    }

    pub(super) fn switch_over(
        &mut self,
        index: LogIndex,
        name: &str,
        successor: Successor,
    ) -> Result<(), CommandError> {
        Ok(self.group_record(name, successor.node)?.switch_over(index.0, successor)?)
    }

    /// Gives each configured group a record, and sends its traffic to the instance that serves.
    pub(super) fn follow_groups(&mut self, index: LogIndex) {
        let objects = self.config.content.objects.clone();
        let mut before = std::mem::take(&mut self.groups);
        for config in objects.pools().iter().filter(|pool| pool.group.is_some()) {
            let known = before.remove(&config.name).or_else(|| self.removed_groups.remove(&config.name));
            let mut record = known.unwrap_or(GroupRecord { revision: index.0, ..GroupRecord::default() });
            let lease = config.group.map(|group| group.lease(objects.heartbeat_timeout())).unwrap_or_default();
            record.longest_lease_ms = record.longest_lease_ms.max(lease.as_millis() as u64);
            let serving = self.instances(config).find(|(node, backend)| {
                record.is_serving && record.holder_node() == Some(*node) && backend.state == BackendState::Active
            });
            let serving = serving.map(|(_, backend)| backend.name.clone());
            if let Some(pool) = self.pools.get_mut(&config.name).filter(|pool| pool.active() != serving.as_ref()) {
                let next = serving.map(OneActive::Serving).or(pool.active().cloned().map(OneActive::Stopped));
                Arc::make_mut(pool).set_one_active(next, &BTreeMap::new(), index);
            }
            self.groups.insert(config.name.clone(), record);
        }

        // Keep the records of removed groups: only a record says which copies are in sync if its group is added again.
        for (name, record) in before.into_iter().filter(|(_, record)| !record.in_sync.is_empty()) {
            self.removed_groups.insert(name, GroupRecord { revision: index.0, is_serving: false, ..record });
        }
    }
}
