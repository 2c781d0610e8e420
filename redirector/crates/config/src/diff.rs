//! The differences between two configurations.
//!
//! Both are serialised and compared field by field, so a new field of the schema is compared without any change here.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Map, Value};

use super::{BackendConfig, Config, PoolConfig, Prefix, ServiceConfig, VipConfig};

/// One difference.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Change {
    /// The kind of the object.
    pub kind: Kind,
    /// Its name or address, or `pool/backend`. Empty for objects that a file has once.
    pub name: String,
    /// How it differs.
    #[serde(flatten)]
    pub what: What,
}

/// Kinds of objects in a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
#[expect(missing_docs, reason = "each is the table that it names")]
pub enum Kind {
    Node,
    Cluster,
    Tables,
    Liveness,
    Limits,
    Timeouts,
    Replication,
    Shedding,
    Health,
    Interface,
    Hook,
    Member,
    Witness,
    Vip,
    Pool,
    Backend,
    Service,
    Decap,
    Confirmation,
}

/// How an object differs.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "what", rename_all = "lowercase")]
pub enum What {
    /// Only the new configuration has it.
    Added,
    /// Only the old configuration has it.
    Removed,
    /// One of its fields differs. A missing field is `Null`.
    Changed {
        /// The field, such as `weight` or `path[0].vlan`.
        field: String,
        /// Its old value.
        old: Value,
        /// Its new value.
        new: Value,
    },
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = match self.what {
            What::Added => '+',
            What::Removed => '-',
            What::Changed { .. } => '~',
        };
        write!(f, "{sign} {}", self.kind)?;
        if !self.name.is_empty() {
            write!(f, " {}", self.name)?;
        }
        match &self.what {
            What::Changed { field, old, new } => write!(f, ": {field} {} -> {}", shown(old), shown(new)),
            What::Added | What::Removed => Ok(()),
        }
    }
}

/// Formats a value: text without quotes, `Null` as a dash.
fn shown(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(shown).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Returns the differences, sorted by kind and name. Paths are compared in their order. The order of services, pools,
/// backends and other named objects does not count, except that of backends in a pool with `one_active`.
pub fn diff(old: &Config, new: &Config) -> Vec<Change> {
    let (mut old, mut new) = (things(old, new), things(new, old));
    let mut changes = Vec::new();
    for key in old.keys().chain(new.keys()).cloned().collect::<BTreeSet<_>>() {
        let (order, name) = key.clone();
        let change = |what| Change { kind: KINDS[order], name: name.clone(), what };
        match (old.remove(&key), new.remove(&key)) {
            (Some(old), Some(new)) => {
                let mut fields = Vec::new();
                compare("", &old, &new, &mut fields);
                changes.extend(fields.into_iter().map(change));
            }
            (Some(_), None) => changes.push(change(What::Removed)),
            (None, _) => changes.push(change(What::Added)),
        }
    }
    changes
}

/// The order of the differences. Objects that others refer to come first.
const KINDS: [Kind; 19] = [
    Kind::Node,
    Kind::Cluster,
    Kind::Tables,
    Kind::Liveness,
    Kind::Limits,
    Kind::Timeouts,
    Kind::Replication,
    Kind::Shedding,
    Kind::Health,
    Kind::Interface,
    Kind::Hook,
    Kind::Member,
    Kind::Witness,
    Kind::Vip,
    Kind::Pool,
    Kind::Backend,
    Kind::Service,
    Kind::Decap,
    Kind::Confirmation,
];

/// Returns the objects of a configuration, by kind (as an index into `KINDS`) and name. Leaves out VIPs, services, pools
/// and backends that are the same in the other one: there may be many.
fn things(config: &Config, other: &Config) -> BTreeMap<(usize, String), Value> {
    let pools: HashMap<&str, &Arc<PoolConfig>> = other.pools.iter().map(|pool| (pool.name.as_str(), pool)).collect();
    let vips: HashMap<Prefix, &VipConfig> = other.vips.iter().map(|vip| (vip.address, vip)).collect();
    let services: HashMap<&str, &ServiceConfig> = other.services.iter().map(|one| (one.name.as_str(), one)).collect();
    let mut things = BTreeMap::new();
    let mut put = |kind: Kind, name: String, value: Value| {
        let order = KINDS.iter().position(|&known| known == kind).unwrap_or(KINDS.len());
        things.insert((order, name), value);
    };
    put(Kind::Node, String::new(), json(&config.node));
    put(Kind::Cluster, String::new(), json(&config.cluster));
    put(Kind::Tables, String::new(), json(&config.map_sizes));
    put(Kind::Liveness, String::new(), json(&config.liveness));
    put(Kind::Limits, String::new(), json(&config.limits));
    put(Kind::Timeouts, String::new(), json(&config.flow_timeouts));
    put(Kind::Replication, String::new(), json(&config.replication));
    put(Kind::Shedding, String::new(), json(&config.shedding));
    put(Kind::Health, String::new(), json(&config.health));
    let within = humantime::format_duration(config.confirm_within).to_string();
    put(Kind::Confirmation, String::new(), json(&BTreeMap::from([("within", within)])));
    config.interfaces.iter().for_each(|i| put(Kind::Interface, i.name.clone(), json(i)));
    config.hooks.iter().for_each(|h| put(Kind::Hook, h.name.clone(), json(h)));
    config.members.iter().for_each(|m| put(Kind::Member, m.name.clone(), json(m)));
    config.witnesses.iter().for_each(|w| put(Kind::Witness, w.name.clone(), json(w)));
    let changed = config.vips.iter().filter(|vip| vips.get(&vip.address) != Some(vip));
    changed.for_each(|v| put(Kind::Vip, v.address.to_string(), json(v)));
    let changed = config.services.iter().filter(|s| services.get(s.name.as_str()) != Some(s));
    changed.for_each(|s| put(Kind::Service, s.name.clone(), json(s)));
    config.decap.iter().for_each(|d| put(Kind::Decap, String::new(), json(d)));
    for pool in config.pools.iter().filter(|pool| pools.get(pool.name.as_str()) != Some(pool)) {
        let mut fields = json(pool);
        fields.as_object_mut().and_then(|fields| fields.remove("backend"));
        if let Some(fields) = fields.as_object_mut().filter(|_| pool.one_active) {
            fields.insert("order".to_owned(), pool.backends.iter().map(|backend| backend.name.clone()).collect());
        }
        put(Kind::Pool, pool.name.clone(), fields);
        let known = pools.get(pool.name.as_str()).map_or(&[][..], |pool| &pool.backends);
        let known: HashMap<&str, &BackendConfig> = known.iter().map(|one| (one.name.as_str(), one)).collect();
        let changed = pool.backends.iter().filter(|b| known.get(b.name.as_str()) != Some(b));
        changed.for_each(|b| put(Kind::Backend, format!("{}/{}", pool.name, b.name), json(b)));
    }
    things
}

/// Serialises a value. This cannot fail, because the schema's types have string keys and no fallible parts.
fn json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

/// Collects the fields in which two values differ. Descends into tables and lists of tables. Compares other lists as a
/// whole.
fn compare(field: &str, old: &Value, new: &Value, found: &mut Vec<What>) {
    let of_tables = |list: &[Value]| list.iter().all(Value::is_object);
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            let get = |map: &Map<String, Value>, name: &str| map.get(name).cloned().unwrap_or_default();
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let path = if field.is_empty() { name.clone() } else { format!("{field}.{name}") };
                compare(&path, &get(old, name), &get(new, name), found);
            }
        }
        (Value::Array(old), Value::Array(new)) if of_tables(old) && of_tables(new) => {
            for index in 0..old.len().max(new.len()) {
                let get = |list: &[Value]| list.get(index).cloned().unwrap_or_default();
                compare(&format!("{field}[{index}]"), &get(old), &get(new), found);
            }
        }
        _ if old == new => {}
        _ => found.push(What::Changed { field: field.to_owned(), old: old.clone(), new: new.clone() }),
    }
}
