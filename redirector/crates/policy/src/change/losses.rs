//! Finds the *losses* of a configuration change: each service, VIP or backend that it stops, and the redundancy that it
//! removes. A change with losses needs the operator's [`Consent`].
//!
//! The rule compares what is served before and after a change. It reads no counter: an idle service has clients too, and a
//! dry run must give the same list as the change itself, on each node.

use std::collections::BTreeSet;
use std::fmt::Display;

use redirector_config::{
    Advertise, BackendConfig, BackendState, Config, DefaultAction, EditAction, MemberConfig, Mode, ObjectEdit,
    ObjectKind, PoolConfig, Prefix, Renames, ServiceConfig, VipConfig, configured_name,
};

use super::UnsafeChange;
use super::served::{Health, Served, missing_port, probe_request};
use crate::state::ClusterState;

/// What the operator has allowed a change to stop.
#[derive(Clone, Copy, Debug, Default)]
pub struct Consent<'a> {
    /// Allows each [`Loss`].
    pub force: bool,
    /// The edits of the command. Each allows the losses of the object that it names.
    pub edits: &'a [ObjectEdit],
}

/// Something that a change stops, or leaves without redundancy.
#[derive(Debug)]
pub struct Loss {
    /// What happens, as a sentence.
    pub text: String,
    /// An edit of any of these objects counts as consent to the loss. If there are none, only `--force` does.
    objects: Vec<(ObjectKind, String)>,
}

impl Consent<'_> {
    /// Checks that the consent covers all losses of a change.
    ///
    /// # Errors
    /// [`UnsafeChange::Stops`], with the other losses.
    pub fn check(&self, losses: &[Loss]) -> Result<(), UnsafeChange> {
        let unnamed = losses.iter().filter(|loss| !loss.objects.iter().any(|(kind, name)| self.names(*kind, name)));
        let unnamed: Vec<String> = unnamed.map(|loss| loss.text.clone()).collect();
        if self.force || unnamed.is_empty() { Ok(()) } else { Err(UnsafeChange::Stops(unnamed)) }
    }

    fn names(&self, kind: ObjectKind, name: &str) -> bool {
        let mut edits = self.edits.iter().filter(|edit| edit.kind == kind);
        // An IPv6 address has many spellings.
        edits.any(|edit| edit.name == name || edit.name.parse().is_ok_and(|vip: Prefix| vip.to_string() == name))
    }

    /// Returns the members and witnesses that the change may remove. `force` allows none.
    pub fn removed_members(&self) -> Vec<&str> {
        let members = self.edits.iter().filter(|edit| matches!(edit.kind, ObjectKind::Member | ObjectKind::Witness));
        let removed = members.filter(|edit| matches!(edit.action, EditAction::Remove | EditAction::Forget));
        removed.map(|edit| &*edit.name).collect()
    }
}

impl Loss {
    /// Lets an edit of this object count as consent.
    fn of(&mut self, kind: ObjectKind, name: impl Display) -> &mut Self {
        self.objects.push((kind, name.to_string()));
        self
    }
}

/// Returns what a change would stop. `state` says which backends work, and which copies are in sync. The
/// `down_services` have no working backend to lose, so their repair needs no consent.
pub fn losses(running: &Config, next: &Config, state: &ClusterState, down_services: &BTreeSet<String>) -> Vec<Loss> {
    // An unconfirmed version can only be confirmed or rolled back, and `confirm_within` is consent to the rollback.
    if !running.confirm_within.is_zero() {
        return Vec::new();
    }
    let renames = Renames::between(running.named(), next.named());
    let resolved = state.resolved.renamed(&renames).with_former_addresses(running.named(), next.named());
    let before = Served::new(running, &state.resolved);
    let after = Served::new(next, &resolved);
    let mut comparison =
        Comparison { before: &before, after: &after, down_services, renames, state, losses: Vec::new() };

    running.pools.iter().for_each(|pool| comparison.pool(pool));
    running.services.iter().for_each(|service| comparison.service(service));
    running.vips.iter().for_each(|vip| comparison.vip(vip));
    next.vips.iter().filter(|vip| before.vip(vip.address).is_none()).for_each(|vip| comparison.added_vip(vip.address));
    running.members.iter().for_each(|member| comparison.member(member));
    comparison.cluster();
    comparison.losses
}

/// Looks for each thing that is served before a change in what is served after it.
struct Comparison<'a> {
    before: &'a Served<'a>,
    after: &'a Served<'a>,
    down_services: &'a BTreeSet<String>,
    renames: Renames,
    state: &'a ClusterState,
    losses: Vec<Loss>,
}

impl<'a> Comparison<'a> {
    fn lose(&mut self, text: String) -> &mut Loss {
        self.losses.push_mut(Loss { text, objects: Vec::new() })
    }

    fn pool_after(&self, name: &String) -> Option<&'a PoolConfig> {
        self.after.pool(self.renames.pools.get(name).unwrap_or(name))
    }

    fn service(&mut self, old: &ServiceConfig) {
        let ServiceConfig { name, vip, pool, .. } = old;
        if !self.before.has_backends(old) {
            return;
        }
        let successors = self.after.successors(old, self.before);
        if successors.is_empty() {
            self.lose(format!("service {name} stops at {vip}")).of(ObjectKind::Service, name);
        } else if let Some(port) = missing_port(old, &successors) {
            self.lose(format!("service {name} stops at port {port}")).of(ObjectKind::Service, name);
        } else if self.pool_after(pool).is_none() {
            self.lose(format!("open connections of service {name} end with pool {pool}")).of(ObjectKind::Pool, pool);
        }
        for new in successors {
            if !admits_all(&new.clients, &old.clients) {
                self.lose(format!("service {name} admits fewer `clients`")).of(ObjectKind::Service, name);
            }
            // The nodes find the backend of an untracked connection by its hash alone.
            if new.hash != old.hash && !old.stateful {
                self.lose(format!("another `hash` breaks the open connections of the stateless service {name}"));
            }
            if old.stateful && !new.stateful {
                self.lose(format!("service {name} no longer tracks its connections"))
                    .of(ObjectKind::Service, name)
                    .of(ObjectKind::Pool, pool);
            }
            if !self.before.pools_of(old).eq(self.after.pools_of(new)) {
                self.backends(old, new);
            }
        }
    }

    fn backends(&mut self, old: &ServiceConfig, new: &ServiceConfig) {
        let name = &old.name;
        let health = Health::of(old, self.down_services.contains(name), self.before, self.state);
        let mut working = self.before.backends(old);
        working.retain(|(pool, backend)| backend.state == BackendState::Active && !health.is_down(pool, backend));
        let mut left = self.after.backends(new);
        // A backend that drains or is down may come back, so redundancy is not lost for good.
        let is_redundant = left.iter().filter(|(pool, backend)| !health.is_at_risk(pool, backend)).count() > 1;
        let has_none_yet = left.is_empty();
        left.retain(|(pool, backend)| backend.state == BackendState::Active && !health.is_down(pool, backend));
        if new.pool != old.pool {
            // The checks of other services cannot prove that the new pool works, but they can show that it is dead.
            let of_new_pool = Health::of(new, false, self.before, self.state);
            left.retain(|(pool, backend)| !of_new_pool.is_down(pool, backend));
        }

        let loses_all_working = !working.is_empty() && left.is_empty() && !has_none_yet;
        if !self.after.has_backends(new) || loses_all_working {
            self.lose(format!("service {name} stops, since no backend is left that is up"));
            return;
        }
        let loss = if !working.is_empty() && !left.iter().any(|(pool, backend)| health.is_proven(pool, backend)) {
            self.lose(format!("service {name} keeps no backend that is known to work"))
        } else if working.len() > 1 && !is_redundant {
            self.lose(format!("service {name} may be left with a single backend"))
        } else {
            return;
        };
        loss.of(ObjectKind::Service, name).of(ObjectKind::Pool, &old.pool);
        for (pool, backend) in working {
            loss.of(ObjectKind::Backend, format_args!("{}/{}", pool.name, configured_name(&backend.name)));
        }
    }

    fn pool(&mut self, old: &PoolConfig) {
        let name = &old.name;
        let new = self.pool_after(name);
        if new == Some(old) || (old.backends.is_empty() && old.dns.is_none()) {
            return;
        }
        if old.group.is_some() {
            return self.group(old, new.filter(|new| new.group.is_some()));
        }
        // The losses of a removed pool are reported for its services.
        let Some(new) = new else { return };
        if !old.mode.keeps_connections_in(new.mode) {
            self.lose(format!("the new mode ends the open connections of pool {name}")).of(ObjectKind::Pool, name);
        }
        if old.one_active != new.one_active || new.group.is_some() {
            self.lose(format!("pool {name} changes which of its backends may serve")).of(ObjectKind::Pool, name);
        }

        for BackendConfig { name: backend, .. } in new.backends.iter().filter(|new| new.state == BackendState::Out) {
            if old.backends.iter().any(|old| old.name == *backend && old.state != BackendState::Out) {
                self.lose(format!("the open connections of backend {name}/{backend} are reset"))
                    .of(ObjectKind::Backend, format_args!("{name}/{backend}"));
            }
        }

        let active = self.state.pools.get(name).and_then(|pool| pool.active());
        for backend in old.backends.iter().filter(|backend| backend.paths.len() > 1 || Some(&backend.name) == active) {
            let full_name = format!("{name}/{}", backend.name);
            let kept = new.backends.iter().find(|kept| kept.name == backend.name);
            if Some(&backend.name) == active && !kept.is_some_and(|kept| stays_active(backend, kept)) {
                self.lose(format!("the active backend {full_name} stops")).of(ObjectKind::Backend, full_name);
            } else if backend.paths.len() > 1 && kept.is_some_and(|kept| kept.paths.len() == 1) {
                self.lose(format!("backend {full_name} is left with a single path")).of(ObjectKind::Backend, full_name);
            }
        }
    }

    fn group(&mut self, old: &PoolConfig, new: Option<&PoolConfig>) {
        let name = &old.name;
        let Some(new) = new else {
            self.lose(format!("standby group {name} stops its application")).of(ObjectKind::Pool, name);
            return;
        };
        let kept = self.after.instances(new);
        let mut removed = self.before.instances(old);
        removed.retain(|node, _| !kept.contains_key(node));
        let in_sync = self.state.groups.get(name).into_iter().flat_map(|record| record.in_sync.keys());
        let removes_copy_in_sync = in_sync.clone().any(|node| removed.contains_key(node));
        let keeps_copy_in_sync = in_sync.clone().any(|node| kept.contains_key(node));
        if removes_copy_in_sync && !keeps_copy_in_sync {
            self.lose(format!("standby group {name} loses its last copy that is in sync"));
        }
        for instance in removed.into_values() {
            self.lose(format!("standby group {name} loses its instance {instance}"))
                .of(ObjectKind::Backend, format_args!("{name}/{instance}"));
        }
    }

    fn vip(&mut self, old: &VipConfig) {
        let address = old.address;
        let is_floating = old.advertise == Advertise::Floating;
        let passes = old.default_action == DefaultAction::Pass;
        let new = self.after.vip(address);
        let text = match new {
            Some(new) if new == old => return,
            None if is_floating => format!("the floating VIP {address} stops"),
            _ if passes && new.is_none_or(|new| new.default_action != DefaultAction::Pass) => {
                format!("VIP {address} no longer passes packets to its host")
            }
            _ if !is_floating && !passes && !self.before.has_services(address) => return,
            Some(new) if old.advertise != Advertise::None && new.advertise != old.advertise => {
                format!("VIP {address} is no longer advertised as before")
            }
            Some(new) if old.has_holder() && self.after.interface_of(new) != self.before.interface_of(old) => {
                format!("VIP {address} leaves its interface")
            }
            Some(new) if is_floating && new.nodes.len() == 1 && self.before.holders_of(old).len() > 1 => {
                format!("the floating VIP {address} is left with a single node")
            }
            Some(new) if is_floating && self.may_move(old, new) => {
                format!("the floating VIP {address} may leave its holder, which ends its connections")
            }
            _ => return,
        };
        self.lose(text).of(ObjectKind::Vip, address);
    }

    /// Returns whether a change can take a floating VIP from a node that may hold it now.
    fn may_move(&self, old: &VipConfig, new: &VipConfig) -> bool {
        let holders = self.after.holders_of(new);
        let members = &self.after.config.members;
        let mut dropped = self.before.holders_of(old).into_iter().filter(|node| !holders.contains(node));
        // The removal of a member has a consent of its own.
        let drops_a_node = dropped.any(|node| members.iter().any(|member| member.name == *node));
        let has_new_order = new.preempt && (!old.preempt || new.nodes != old.nodes);
        let has_new_probe =
            new.probe.is_some() && new.probe.as_ref().map(probe_request) != old.probe.as_ref().map(probe_request);
        let is_stricter = has_new_probe || (old.last_resort && !new.last_resort && new.probe.is_some());
        drops_a_node || has_new_order || is_stricter || new.follows != old.follows
    }

    /// The longest prefix gets a packet, so a new VIP takes its addresses from the services of a wider one.
    fn added_vip(&mut self, added: Prefix) {
        let mut wider = (0..added.length()).rev().map(|length| Prefix::around(added.address(), length));
        let Some(hidden) = wider.find(|prefix| self.before.vip(*prefix).is_some()) else { return };
        for old in self.before.config.services.iter().filter(|service| service.vip == hidden) {
            let part = ServiceConfig { vip: added, ..old.clone() };
            if missing_port(&part, &self.after.successors(&part, self.before)).is_some() {
                self.lose(format!("service {} stops at {added}", old.name)).of(ObjectKind::Vip, added);
            }
        }
    }

    fn member(&mut self, old: &MemberConfig) {
        let name = &old.name;
        let new = self.after.config.members.iter().find(|new| new.id == old.id);
        if !old.links.is_empty() && new.is_some_and(|new| new.links.is_empty()) {
            self.lose(format!("{name} is left with a single link")).of(ObjectKind::Member, name);
        }
        let has_snat = self.before.config.pools.iter().any(|pool| pool.mode == Mode::Snat);
        for &source in old.sources.iter().filter(|_| has_snat) {
            // A flow stores the position of its address.
            if new.and_then(|new| new.source_position(source)) != old.source_position(source) {
                self.lose(format!(
                    "open connections from {source} end, since it loses its place in `source` of {name}"
                ))
                .of(ObjectKind::Member, name);
            }
        }
    }

    fn cluster(&mut self) {
        let old = self.before.config;
        let new = self.after.config;
        if old.replication.enabled && !new.replication.enabled && new.members.len() > 1 {
            self.lose("tracked flows lose their copies, since replication stops".to_owned());
        }
        if new.limits.min_shed_level > old.limits.min_shed_level {
            self.lose("a higher `min_shed_level` denies new flows at any load".to_owned());
        }
        // A node rejects a wrong address itself, but a witness is not asked.
        for witness in &old.witnesses {
            if new.witnesses.iter().any(|new| new.id == witness.id && new.address != witness.address) {
                self.lose(format!("the witness {} no longer votes at {}", witness.name, witness.address))
                    .of(ObjectKind::Witness, &witness.name);
            }
        }
    }
}

fn stays_active(old: &BackendConfig, new: &BackendConfig) -> bool {
    new.state == BackendState::Active && (new.address, &new.dns, new.port) == (old.address, &old.dns, old.port)
}

/// Returns whether a list of `clients` admits all that another one does. An empty list admits each client.
fn admits_all(new: &[Prefix], old: &[Prefix]) -> bool {
    let is_covered = |old: &Prefix| new.iter().any(|new| new.length() <= old.length() && new.contains(old.address()));
    new.is_empty() || (!old.is_empty() && old.iter().all(is_covered))
}
