//! Warnings about backends, for `apply`.

use redirector_config::Config;

use crate::Agent;

impl Agent {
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
