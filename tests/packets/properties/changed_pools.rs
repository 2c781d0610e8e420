//! After a change of the configuration, the tables of most pools are taken over. The result is the same as if all were
//! computed again.

use std::sync::Arc;

use fixtures::node;
use fixtures::random::Random;
use redirector_config::{BackendState, Config, PoolConfig};
use redirector_tables::desired::{DesiredTables, Links, compile_after};

const CHANGES: usize = 300;

/// Changes one part of the configuration, or of the host's interfaces.
fn change(config: &mut Config, links: &mut Links, random: &mut Random) {
    let other = config.pools[random.below(config.pools.len())].clone();
    let at = random.below(config.pools.len());
    let has_service = config.services.iter().any(|service| service.pool == config.pools[at].name);
    let pool: &mut PoolConfig = Arc::make_mut(&mut config.pools[at]);
    let backend = random.below(pool.backends.len());
    match random.below(12) {
        0 | 1 => pool.backends[backend].weight += 1,
        2 => pool.backends[backend].state = [BackendState::Out, BackendState::Draining][random.below(2)],
        3 if pool.backends.len() > 1 => drop(pool.backends.remove(backend)),
        4 => {
            let mut added = pool.backends[backend].clone();
            added.name = format!("new{}", random.below(1_000_000));
            pool.backends.push(added);
        }
        5 => pool.backends[backend].paths.iter_mut().for_each(|path| path.vlan = 1 + random.below(9) as u16),
        6 => pool.health.heartbeat = Some(redirector_config::HeartbeatTiming::FAST),
        7 if !has_service && config.pools.len() > 2 => drop(config.pools.remove(at)),
        8 => {
            let name = format!("pool{}", random.below(1_000_000));
            config.pools.push(Arc::new(PoolConfig { name, ..PoolConfig::clone(&other) }));
        }
        9 => {
            let service = random.below(config.services.len());
            config.services[service].pool.clone_from(&other.name);
        }
        10 => config.liveness.heartbeat.multiplier += 1,
        _ => links.values_mut().for_each(|link| link.mac[5] ^= 1),
    }
}

#[test]
fn tables_after_a_change_are_those_of_the_whole_configuration() {
    let mut random = Random::new(7);
    let mut config = node::configuration(1);
    let key = config.cluster.key.expect("the configuration has a key").0;
    let mut links = node::links(&config);
    let mut before: DesiredTables = node::desired(&config);
    for step in 0..CHANGES {
        change(&mut config, &mut links, &mut random);
        let registry = before.registry.clone();
        let service_pools = before.service_pools.clone();
        let without_pools = DesiredTables { registry, service_pools, ..DesiredTables::default() };
        let whole = compile_after(&config, key, &links, &without_pools).expect("the configuration compiles");
        let after = compile_after(&config, key, &links, &before).expect("the configuration compiles");
        assert_eq!(after.pools, whole.pools, "step {step}");
        assert_eq!(after.backends, whole.backends, "step {step}");
        assert_eq!(after.paths, whole.paths, "step {step}");
        assert_eq!(after.watched, whole.watched, "step {step}");
        assert_eq!(after.neighbours, whole.neighbours, "step {step}");
        assert_eq!((&after.services, &after.ranges), (&whole.services, &whole.ranges), "step {step}");
        assert_eq!(after.registry.backends, whole.registry.backends, "step {step}");
        assert_eq!(after.registry.paths, whole.registry.paths, "step {step}");
        let names = |tables: &DesiredTables| {
            tables.registry.names().map(|(key, name)| (key.kind, key.id, name.to_owned())).collect::<Vec<_>>()
        };
        assert_eq!(names(&after), names(&whole), "step {step}");
        before = after;
    }
}
