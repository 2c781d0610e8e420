//! States that last only a moment on a running site. Tests of races set them up, or check that they have reached them.

use std::mem;

use redirector_ebpf::tables::names::kind;
use redirector_ebpf::tables::path::alive;
use redirector_types::node::NodeId;

use super::Site;

impl Site {
    /// Runs `clients` while these nodes suspect all backends, and the cluster has not reacted yet. No time may pass in it.
    pub fn while_backends_are_suspect<T>(&mut self, nodes: &[u8], clients: impl FnOnce(&mut Self) -> T) -> T {
        self.while_paths_are_off("", nodes, clients)
    }

    /// The same for one backend, such as `p0/b1`, on one node.
    pub fn while_backend_is_suspect<T>(&mut self, node: u8, backend: &str, clients: impl FnOnce(&mut Self) -> T) -> T {
        self.while_paths_are_off(&format!("{backend}/"), &[node], clients)
    }

    /// Turns off the paths whose names begin with `prefix`.
    fn while_paths_are_off<T>(&mut self, prefix: &str, nodes: &[u8], clients: impl FnOnce(&mut Self) -> T) -> T {
        let mut before = Vec::new();
        for at in nodes.iter().map(|node| usize::from(*node) - 1) {
            let memory = &mut self.world.hosts[at].plane.as_mut().expect("the node runs").tables.memory;
            let paths = memory.desired.registry.of(kind::PATH).into_iter().filter(|(_, name)| name.starts_with(prefix));
            let all = paths.map(|(id, _)| (id as u16, alive::OFF)).collect();
            before.push((at, mem::replace(&mut memory.paths_off, all)));
        }
        let result = clients(self);
        for (at, paths_off) in before {
            self.world.hosts[at].plane.as_mut().expect("the node runs").tables.memory.paths_off = paths_off;
        }
        result
    }

    /// Returns whether a node is the previous owner of some slots, by its own table.
    pub fn is_previous_owner(&self, node: u8) -> bool {
        let plane = self.world.host(NodeId(node)).plane.as_ref();
        plane.is_some_and(|plane| plane.slots().iter().any(|slot| slot.previous == node))
    }
}
