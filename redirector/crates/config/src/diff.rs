//! The differences between two configurations.
//!
//! Both are serialised and compared field by field, so a new field of the schema is compared without any change here.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::hash::Hash;

use serde::Serialize;
use serde_json::Value;

use super::{Config, PoolConfig, Scheduler};

/// One difference between two configurations.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The kind of the object.
    pub kind: Kind,
    /// Its name or address, or `pool/backend`. Empty for objects that a file has once.
    pub name: String,
    pub what: Difference,
}

/// Kinds of objects in a configuration. Differences are listed in this order: objects that others refer to come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
#[derive(Clone, Debug, PartialEq)]
pub enum Difference {
    /// Only the new configuration has it.
    Added,
    /// Only the old configuration has it.
    Removed,
    /// One of its fields differs. A missing field is `Null`.
    Changed {
        /// The field, such as `weight` or `path[0].vlan`.
        field: String,
        old: Value,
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
            Difference::Added => '+',
            Difference::Removed => '-',
            Difference::Changed { .. } => '~',
        };
        write!(f, "{sign} {}", self.kind)?;
        if !self.name.is_empty() {
            write!(f, " {}", self.name)?;
        }
        match &self.what {
            Difference::Changed { field, old, new } => write!(f, ": {field} {} -> {}", shown(old), shown(new)),
            Difference::Added | Difference::Removed => Ok(()),
        }
    }
}

/// Formats a value as `redirector set` takes it: text without quotes, and a table as its fields.
fn shown(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(list) => list.iter().map(shown).collect::<Vec<_>>().join(","),
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().filter(|(_, value)| is_set(value)).collect();
            fields.sort_by_key(|(name, _)| *name != "kind");
            fields.iter().map(|(name, value)| format!("{name}={}", shown(value))).collect::<Vec<_>>().join(" ")
        }
        other => other.to_string(),
    }
}

fn is_set(value: &Value) -> bool {
    !value.is_null() && !value.as_array().is_some_and(Vec::is_empty)
}

/// Returns the differences, sorted by kind and name. Paths are compared in their order. The order of services, pools,
/// backends and other named objects does not count, except that of backends in a pool with `one_active`.
pub fn diff(old: &Config, new: &Config) -> Vec<Change> {
    let old_objects = serialised_objects(old, new);
    let new_objects = serialised_objects(new, old);
    let mut changes = Vec::new();
    for key @ (kind, name) in old_objects.keys().chain(new_objects.keys()).collect::<BTreeSet<_>>() {
        let mut found = Vec::new();
        match (old_objects.get(key), new_objects.get(key)) {
            (Some(old), Some(new)) => compare("", old, new, &mut found),
            (Some(_), None) => found.push(Difference::Removed),
            (None, _) => found.push(Difference::Added),
        }
        changes.extend(found.into_iter().map(|what| Change { kind: *kind, name: name.clone(), what }));
    }
    changes
}

/// Serialised objects, by kind and name.
type Serialised = BTreeMap<(Kind, String), Value>;

/// Serialises the objects of `config`. Skips the named objects that are equal in `other`, since there may be thousands.
fn serialised_objects(config: &Config, other: &Config) -> Serialised {
    let within = humantime::format_duration(config.confirm_within).to_string();
    let unnamed = [
        (Kind::Node, json(&config.node)),
        (Kind::Cluster, json(&config.cluster)),
        (Kind::Tables, json(&config.map_sizes)),
        (Kind::Liveness, json(&config.liveness)),
        (Kind::Limits, json(&config.limits)),
        (Kind::Timeouts, json(&config.flow_timeouts)),
        (Kind::Replication, json(&config.replication)),
        (Kind::Shedding, json(&config.shedding)),
        (Kind::Health, json(&config.health)),
        (Kind::Confirmation, json(&BTreeMap::from([("within", within)]))),
    ];
    let mut all = Serialised::from(unnamed.map(|(kind, value)| ((kind, String::new()), value)));
    all.extend(config.decap.iter().map(|decap| ((Kind::Decap, String::new()), json(decap))));

    all.extend(changed(Kind::Interface, &config.interfaces, &other.interfaces, |interface| &interface.name));
    all.extend(changed(Kind::Hook, &config.hooks, &other.hooks, |hook| &hook.name));
    all.extend(changed(Kind::Member, &config.members, &other.members, |member| &member.name));
    all.extend(changed(Kind::Witness, &config.witnesses, &other.witnesses, |witness| &witness.name));
    all.extend(changed(Kind::Vip, &config.vips, &other.vips, |vip| &vip.address));
    // A source address is stored as a VIP, but the operator has changed only its member.
    for &source in config.members.iter().flat_map(|member| &member.sources) {
        if other.member_with_source(source.into()).is_none() {
            all.remove(&(Kind::Vip, source.to_string()));
        }
    }
    for (key, mut service) in changed(Kind::Service, &config.services, &other.services, |service| &service.name) {
        // The default is not serialised, and would be shown as `none`.
        if service["scheduler"].is_null() {
            service["scheduler"] = json(&Scheduler::Hash);
        }
        all.insert(key, service);
    }

    let other_pools: HashMap<_, _> = other.pools.iter().map(|pool| (&pool.name, pool)).collect();
    for pool in config.pools.iter().filter(|pool| other_pools.get(&pool.name) != Some(pool)) {
        all.insert((Kind::Pool, pool.name.clone()), pool_fields(pool));
        let other_backends = other_pools.get(&pool.name).map_or(&[][..], |pool| &pool.backends);
        for ((kind, name), value) in changed(Kind::Backend, &pool.backends, other_backends, |backend| &backend.name) {
            all.insert((kind, format!("{}/{name}", pool.name)), value);
        }
    }
    all
}

/// Serialises the objects of `list` that are missing from `other`, or differ there.
fn changed<T, N>(kind: Kind, list: &[T], other: &[T], name: fn(&T) -> &N) -> Serialised
where
    T: PartialEq + Serialize,
    N: Eq + Hash + fmt::Display,
{
    let other: HashMap<&N, &T> = other.iter().map(|object| (name(object), object)).collect();
    let changed = list.iter().filter(|object| other.get(name(object)) != Some(object));
    changed.map(|object| ((kind, name(object).to_string()), json(object))).collect()
}

/// Serialises a pool without its backends, which are compared one by one.
fn pool_fields(pool: &PoolConfig) -> Value {
    let mut value = json(pool);
    if let Some(fields) = value.as_object_mut() {
        fields.remove("backend");
        if pool.one_active {
            fields.insert("order".to_owned(), pool.backends.iter().map(|backend| backend.name.clone()).collect());
        }
    }
    value
}

/// Serialises a value. This cannot fail, because the schema's types have string keys and no fallible parts.
fn json(value: &impl Serialize) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

/// Collects the fields in which two values differ. Descends into tables and lists of tables. Compares other lists as a
/// whole.
fn compare(field: &str, old: &Value, new: &Value, found: &mut Vec<Difference>) {
    match (old, new) {
        (Value::Object(old_fields), Value::Object(new_fields)) => {
            for name in old_fields.keys().chain(new_fields.keys()).collect::<BTreeSet<_>>() {
                let path = if field.is_empty() { name.clone() } else { format!("{field}.{name}") };
                compare(&path, &old[name], &new[name], found);
            }
        }
        (Value::Array(old), Value::Array(new)) if old.iter().chain(new).all(Value::is_object) => {
            for index in 0..old.len().max(new.len()) {
                let [old, new] = [old, new].map(|list| list.get(index).unwrap_or(&Value::Null));
                compare(&format!("{field}[{index}]"), old, new, found);
            }
        }
        // Many flags are serialised only if they are set.
        (Value::Null, Value::Bool(true)) => compare(field, &Value::Bool(false), new, found),
        (Value::Bool(true), Value::Null) => compare(field, old, &Value::Bool(false), found),
        _ if old == new => {}
        _ => found.push(Difference::Changed { field: field.to_owned(), old: old.clone(), new: new.clone() }),
    }
}
