//! Warnings about backends, for `status` and `apply`.

use redirector_config::Config;

use crate::Agent;

impl Agent {
    /// Returns the names of the backends that this node does not reach, although the cluster uses them.
    pub(crate) fn unreached_backends(&self) -> Vec<String> {
        let mut names: Vec<String> =
            self.cluster.node.backends().policy.suspects().map(|(one, _)| one.name.to_string()).collect();
        names.sort_unstable();
        names
    }

    /// Returns a warning for each pool that a new configuration would bring into panic mode.
    pub(crate) fn panic_warnings(&self, next: &Config) -> impl Iterator<Item = String> {
        next.pools.iter().filter_map(|pool| {
            let share = self.cluster.node.backends().policy.panic_after(pool)?;
            let name = &pool.name;
            Some(format!(
                "{share} % of pool {name} would be healthy, since backends are down: panic mode would use those too"
            ))
        })
    }
}
