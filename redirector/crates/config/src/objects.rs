//! The objects that all nodes share, and changes of them. A cluster commits these.
//!
//! Only the node that receives a change parses its text and fills in the defaults. So all nodes build the same tables,
//! even if their releases have different defaults.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::fast::RandomState;
use redirector_types::node::NodeId;
use serde::{Deserialize, Serialize};

use super::*;
use crate::NamedObjects;

/// The part of a [`Config`] that all nodes share. Lists have the order of the text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Objects {
    settings: Settings,
    vips: Vec<VipConfig>,
    services: Vec<ServiceConfig>,
    pools: Vec<Arc<PoolConfig>>,
}

/// The small shared tables. If one of them changes, all are sent again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    liveness: LivenessConfig,
    limits: LimitsConfig,
    flow_timeouts: FlowTimeoutsConfig,
    replication: ReplicationConfig,
    shedding: SheddingConfig,
    health: HealthConfig,
    members: Vec<MemberConfig>,
    witnesses: Vec<WitnessConfig>,
}

impl Objects {
    /// Returns the shared part of a configuration.
    pub fn of(config: &Config) -> Self {
        // The pattern has no `..`, so that a new field does not compile until it is classed as shared or per-node.
        let Config {
            liveness,
            limits,
            flow_timeouts,
            replication,
            shedding,
            health,
            members,
            witnesses,
            vips,
            services,
            pools,
            node: _,
            cluster: _,
            map_sizes: _,
            interfaces: _,
            hooks: _,
            confirm_within: _,
            decap: _,
        } = config.clone();
        let settings = Settings { liveness, limits, flow_timeouts, replication, shedding, health, members, witnesses };
        Self { settings, vips, services, pools }
    }

    /// Returns objects with these pools, and defaults otherwise.
    pub fn of_pools(pools: Vec<Arc<PoolConfig>>) -> Self {
        Self { pools, ..Self::default() }
    }

    pub fn members(&self) -> &[MemberConfig] {
        &self.settings.members
    }

    /// Returns the services and pools.
    pub fn named(&self) -> NamedObjects<'_> {
        NamedObjects { services: &self.services, pools: &self.pools }
    }

    pub fn vips(&self) -> &[VipConfig] {
        &self.vips
    }

    pub fn pools(&self) -> &[Arc<PoolConfig>] {
        &self.pools
    }

    /// Returns the address of a node or witness.
    pub fn address_of(&self, id: NodeId) -> Option<IpAddr> {
        let Settings { members, witnesses, .. } = &self.settings;
        let member = members.iter().find(|member| member.id == id).map(|member| member.address);
        member.or_else(|| witnesses.iter().find(|witness| witness.id == id).map(|witness| witness.address))
    }

    /// Returns id and name of each node and witness.
    pub fn names(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let Settings { members, witnesses, .. } = &self.settings;
        let nodes = members.iter().map(|member| (member.id, member.name.as_str()));
        nodes.chain(witnesses.iter().map(|witness| (witness.id, witness.name.as_str())))
    }

    /// Returns whether an id is listed as that of a witness.
    pub fn lists_witness(&self, id: NodeId) -> bool {
        self.settings.witnesses.iter().any(|witness| witness.id == id)
    }

    /// Returns how long a node may be unreachable before it is suspect.
    pub fn heartbeat_timeout(&self) -> Duration {
        self.settings.liveness.heartbeat.timeout()
    }

    /// Returns whether a node or witness is listed. Objects that list none are those of a single node.
    pub fn lists_member(&self, id: NodeId) -> bool {
        self.names().next().is_none() || self.address_of(id).is_some()
    }

    /// Returns the configuration of a node with these objects, and the other tables of `own`. It is not checked.
    pub fn with_own(&self, own: &Config) -> Config {
        let Self { settings, vips, services, pools } = self.clone();
        let Settings { liveness, limits, flow_timeouts, replication, shedding, health, members, witnesses } = settings;
        Config {
            liveness,
            limits,
            flow_timeouts,
            replication,
            shedding,
            health,
            members,
            witnesses,
            vips,
            services,
            pools,
            confirm_within: Duration::ZERO,
            ..own.clone()
        }
        .with_local_names()
    }

    /// As [`Objects::with_own`], and checks the result. `text` is the source of the objects, and `name` its name. Only
    /// errors need them, to show their lines.
    pub fn for_node(&self, own: &Config, name: &str, text: &str) -> Result<Config, Diagnostics> {
        let config = self.with_own(own);
        // Parsing a large text is slow, so do it only to locate errors.
        if validate::check_without_text(&config).is_err() {
            checked(name, text, |_, errors, _| validate::check(&config, errors))?;
        }
        Ok(config)
    }
}

/// How one set of objects becomes another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectChanges {
    /// These objects replace any others.
    Whole(Arc<Objects>),
    /// Some objects of a known set change.
    Parts(Box<ChangedParts>),
}

/// What differs from a known set of objects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChangedParts {
    settings: Option<Settings>,
    vips: ListChange<VipConfig>,
    services: ListChange<ServiceConfig>,
    pools: ListChange<Arc<PoolConfig>>,
}

impl ObjectChanges {
    /// Returns the changes from `old` to `new`.
    pub fn between(old: &Objects, new: &Objects) -> Self {
        Self::Parts(Box::new(ChangedParts {
            settings: (old.settings != new.settings).then(|| new.settings.clone()),
            vips: ListChange::between(&old.vips, &new.vips),
            services: ListChange::between(&old.services, &new.services),
            pools: ListChange::between(&old.pools, &new.pools),
        }))
    }

    /// Returns the new objects. They share unchanged pools with `old`. `None` if the changes do not fit `old`.
    pub fn apply(&self, old: &Objects) -> Option<Arc<Objects>> {
        let parts = match self {
            Self::Whole(new) => return Some(new.clone()),
            Self::Parts(parts) => parts,
        };
        Some(Arc::new(Objects {
            settings: parts.settings.as_ref().unwrap_or(&old.settings).clone(),
            vips: parts.vips.apply(&old.vips)?,
            services: parts.services.apply(&old.services)?,
            pools: parts.pools.apply(&old.pools)?,
        }))
    }

    /// Returns how many objects, backends and names the changes have. Their size grows with this number.
    pub fn count(&self) -> usize {
        match self {
            Self::Whole(all) => all.vips.len() + all.services.len() + all.pools.len() + backend_count(&all.pools),
            Self::Parts(parts) => {
                parts.vips.count() + parts.services.count() + parts.pools.count() + backend_count(&parts.pools.put)
            }
        }
    }
}

fn backend_count(pools: &[Arc<PoolConfig>]) -> usize {
    pools.iter().map(|pool| pool.backends.len()).sum()
}

/// An object whose name is unique in its list.
trait Named: Clone + Eq {
    fn name(&self) -> String;
}

impl Named for VipConfig {
    fn name(&self) -> String {
        self.address.to_string()
    }
}

impl Named for ServiceConfig {
    fn name(&self) -> String {
        self.name.clone()
    }
}

impl Named for Arc<PoolConfig> {
    fn name(&self) -> String {
        self.name.clone()
    }
}

/// How one list of named objects becomes another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ListChange<T> {
    /// Each replaces the object of its name. New ones go to the end.
    put: Vec<T>,
    /// Names of the objects that are removed.
    delete: Vec<String>,
    /// The names of all objects in their new order, if `put` and `delete` alone would give a different order.
    order: Option<Vec<String>>,
}

impl<T: Named> ListChange<T> {
    fn between(old: &[T], new: &[T]) -> Self {
        let known: HashMap<String, &T, RandomState> = old.iter().map(|object| (object.name(), object)).collect();
        let names: Vec<String> = new.iter().map(T::name).collect();
        let wanted: HashSet<&String, RandomState> = names.iter().collect();
        let put = new.iter().zip(&names).filter(|(object, name)| known.get(*name) != Some(object));
        let put = put.map(|(object, _)| object.clone()).collect();
        let (kept, delete): (Vec<String>, Vec<String>) =
            old.iter().map(T::name).partition(|name| wanted.contains(name));
        let is_in_order = names.starts_with(&kept);
        Self { put, delete, order: (!is_in_order).then_some(names) }
    }

    fn apply(&self, old: &[T]) -> Option<Vec<T>> {
        let mut all: HashMap<String, &T, RandomState> =
            old.iter().chain(&self.put).map(|object| (object.name(), object)).collect();
        for name in &self.delete {
            all.remove(name)?;
        }
        let new = match &self.order {
            Some(order) => order.iter().map(|name| all.remove(name).cloned()).collect::<Option<_>>()?,
            None => old.iter().chain(&self.put).filter_map(|object| all.remove(&object.name()).cloned()).collect(),
        };
        all.is_empty().then_some(new)
    }

    fn count(&self) -> usize {
        self.put.len() + self.delete.len() + self.order.as_ref().map_or(0, Vec::len)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODE: &str = "[[interface]]\nname = \"eth0\"\n";

    /// Returns the text of these pools, as name and weight.
    fn pools(pools: &[(u8, u32)]) -> String {
        let pool = |(name, weight): &(u8, u32)| {
            format!(
                "[[pool]]\nname = \"p{name}\"\nbackend = [{{ name = \"b\", address = \"10.0.0.1\", weight = {weight} }}]\n"
            )
        };
        pools.iter().map(pool).collect()
    }

    fn objects(text: &str) -> Objects {
        Objects::of(&parse("test", &[NODE, text].concat()).unwrap())
    }

    fn read_back<T: Serialize + serde::de::DeserializeOwned>(value: &T) -> T {
        serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap()
    }

    #[test]
    fn every_field_of_the_full_example_is_read_back() {
        let config = parse("example", include_str!("../../../example.toml")).unwrap();
        assert_eq!(read_back(&Objects::of(&config)).with_own(&config), config);
    }

    #[test]
    fn every_kind_of_probe_is_read_back() {
        for probe in [
            "kind = \"tcp\"\nport = 25\nsteps = [{ expect = \"220\" }, { send = \"QUIT\\r\\n\" }]",
            "kind = \"http\"\nport = 80\nstatus = [200, \"400-404\"]",
            "kind = \"https\"\nport = 443\nca = \"/ca.pem\"",
            "kind = \"grpc\"\nport = 50051",
            "kind = 'mysql'\ntls = true\npassword_file = '/etc/redirector/passwords/db'\nquery = 'select 1'",
            "kind = \"icmp\"",
            "kind = \"udp\"\nport = 7\nsend = \"00ff\"",
            "kind = \"dns\"\nname = \"example.org\"\nquery_type = \"AAAA\"",
            "kind = \"sip\"",
            "kind = \"neighbour\"",
            "kind = \"command\"\ncommand = [\"/bin/true\"]",
        ] {
            let objects = objects(&format!("{}[pool.probe]\n{probe}\n", pools(&[(1, 1)])));
            assert_eq!(read_back(&objects), objects, "{probe}");
        }
    }

    /// A node with other defaults gets these values, and a node of an older release does not ignore a new field.
    #[test]
    fn defaults_are_stored_and_unknown_fields_are_rejected() {
        let text = format!("{}[pool.probe]\nkind = \"tcp\"\nport = 80\n", pools(&[(1, 1)]));
        let json = serde_json::to_string(&objects(&text)).unwrap();
        let other: Objects =
            serde_json::from_str(&json.replace("\"panic_threshold\":1", "\"panic_threshold\":7")).unwrap();
        let own = parse("own", NODE).unwrap();
        assert_eq!(other.for_node(&own, "text", &text).unwrap().pools[0].health.panic_threshold, 7);
        for field in ["\"panic_threshold\"", "\"fall\"", "\"weight\"", "\"next_hop\"", "\"down_after\""] {
            let newer = json.replace(field, &format!("\"new\":1,{field}"));
            assert!(newer != json && serde_json::from_str::<Objects>(&newer).is_err(), "beside {field}");
        }
    }

    #[test]
    fn path_uses_the_first_interface_of_each_node() {
        let other = parse("other", "[[interface]]\nname = \"ens5\"\n").unwrap();
        let config = objects(&pools(&[(1, 1)])).for_node(&other, "text", "").unwrap();
        assert_eq!(config.pools[0].backends[0].paths[0].interface_on(&config), "ens5");
        let text = "[[vip]]\naddress = \"192.0.2.1\"\nadvertise = \"arp\"\ninterface = \"eth0\"\n";
        let error = objects(text).for_node(&other, "version 3", text).unwrap_err().to_string();
        assert!(error.contains("there is no [[interface]] \"eth0\"") && error.contains("version 3:4"), "{error}");
    }

    #[test]
    fn change_has_only_the_objects_that_differ() {
        let old = objects(&pools(&[(1, 1), (2, 1), (3, 1)]));
        let new = objects(&pools(&[(1, 1), (3, 5), (4, 1)]));
        let changes = ObjectChanges::between(&old, &new);
        let ObjectChanges::Parts(parts) = &changes else { panic!("{changes:?}") };
        assert_eq!(parts.pools, ListChange { put: new.pools[1..].to_vec(), delete: vec!["p2".into()], order: None });
        assert_eq!(parts.settings, None);
        assert!(Arc::ptr_eq(&changes.apply(&old).unwrap().pools[0], &old.pools[0]));
        assert_eq!(changes.apply(&new), None, "the pool to delete is missing");
    }

    proptest! {
        #[test]
        fn changes_lead_to_the_new_objects(old in some_pools(), new in some_pools()) {
            let old = objects(&pools(&old));
            let new = objects(&pools(&new));
            prop_assert_eq!(read_back(&ObjectChanges::between(&old, &new)).apply(&old), Some(Arc::new(new)));
        }
    }

    fn some_pools() -> impl Strategy<Value = Vec<(u8, u32)>> {
        prop::collection::btree_map(0u8..6, 1u32..3, 0..6).prop_map(Vec::from_iter).prop_shuffle()
    }
}
