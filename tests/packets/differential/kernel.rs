//! Loads the compiled programs and fills their maps from a node's tables, in namespaces that end with the test.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Array, MapData, PerCpuArray, RingBuf};
use aya::programs::{TestRun as _, TestRunOptions, Xdp};
use fixtures::backend::Backend;
use redirector_base::namespace;
use redirector_config::Config;
use redirector_dataplane::bpf::batch;
use redirector_dataplane::flows::read_event;
use redirector_dataplane::flows::scan::{FlowScan, ScanTask};
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_dataplane::maps::install::GcStats;
use redirector_dataplane::maps::paths::PathMaps;
use redirector_dataplane::maps::peers::LivenessMaps;
use redirector_dataplane::maps::{Globals, Maps, install};
use redirector_dataplane::program::load;
use redirector_dataplane::program::loader;
use redirector_dataplane::program::shared::ProgramSet;
use redirector_ebpf::abi::INTERFACES_MAX;
use redirector_ebpf::decap::DecapParams;
use redirector_ebpf::flow_hash::HashKey;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::FlowSample;
use redirector_ebpf::tables::flow_event::FlowEvent;
use redirector_ebpf::tables::liveness::link;
use redirector_ebpf::tables::path::RESOLVED;
use redirector_ebpf::tables::{DenyReason, Pool};
use redirector_tables::address::{address, mapped};
use redirector_tables::desired::ids::Registry;
use redirector_tables::desired::{DesiredTables, compile};
use redirector_tables::liveness::LivenessTables as _;
use redirector_tables::paths::PathTables as _;
use redirector_types::node::NodeId;

/// A loaded program and its maps.
pub(crate) struct Kernel {
    ebpf: Ebpf,
    pub(crate) maps: Maps,
    pub(crate) liveness: LivenessMaps,
    paths: PathMaps,
    hash_key: HashKey,
}

/// The BPF file system of this thread's mount namespace. The kernel removes it with the thread, also after a panic.
const PINS: &str = "/sys/fs/bpf";

/// Gives this thread new namespaces with `eth0`, `eth1` and a BPF file system.
fn namespaces() {
    assert!(redirector_base::process::is_root(), "{}", super::NOT_ROOT);
    namespace::create_network().expect("create a network namespace");
    namespace::create_mounts().expect("create a mount namespace");
    // SAFETY: both calls touch this thread's namespaces only, and the strings are ended by zeros.
    unsafe {
        let none = c"none".as_ptr();
        let private = libc::mount(none, c"/".as_ptr(), none, libc::MS_REC | libc::MS_PRIVATE, std::ptr::null());
        assert_eq!(private, 0, "make mounts private: {}", std::io::Error::last_os_error());
        let mounted = libc::mount(c"bpf".as_ptr(), c"/sys/fs/bpf".as_ptr(), c"bpf".as_ptr(), 0, std::ptr::null());
        assert_eq!(mounted, 0, "mount a BPF file system: {}", std::io::Error::last_os_error());
    }
    super::run("ip link add eth0 index 2 type veth peer name eth1 index 3");
}

/// Creates the pin directory in this thread's namespaces. Returns it and its subdirectory for this ABI version.
pub(crate) fn pins() -> (PathBuf, PathBuf) {
    thread_local! {
        static NAMESPACES: () = namespaces();
    }
    NAMESPACES.with(|()| ());
    let pins = Path::new(PINS).join("differential");
    let directory = load::prepare(&pins).unwrap_or_else(|error| panic!("{error}"));
    (pins, directory)
}

/// Runs a program on a frame. Returns the XDP action and the resulting frame.
fn run(ebpf: &Ebpf, name: &str, frame: &[u8]) -> (u32, Vec<u8>) {
    let program: &Xdp = ebpf.program(name).expect("it was loaded").try_into().expect("it is an XDP program");
    let mut output = vec![0; 8_192];
    let options = TestRunOptions { data_in: Some(frame), data_out: Some(&mut output), ..TestRunOptions::default() };
    let result = program.test_run(options).unwrap_or_else(|error| panic!("run {} bytes: {error:?}", frame.len()));
    output.truncate(result.data_size_out as usize);
    (result.return_value, output)
}

/// Returns each pair of a node id and an interface.
pub(crate) fn all_links() -> impl Iterator<Item = (u8, u8)> {
    (0..=u8::MAX).flat_map(|node| (0..INTERFACES_MAX as u8).map(move |interface| (node, interface)))
}

impl Kernel {
    /// Loads the program for interface 0 and fills its maps from the host's tables.
    pub(crate) fn load(config: &Config, host: &MemoryTables) -> Self {
        Self::load_and(config, host, |_| ()).0
    }

    /// As [`Self::load`], and calls `open` with the directory of the pins before they are removed.
    pub(crate) fn load_and<T>(config: &Config, host: &MemoryTables, open: impl FnOnce(&Path) -> T) -> (Self, T) {
        let (pins, directory) = pins();
        // Only these, so that each comparison also checks that no packet needs another program.
        let programs = ProgramSet::needed_by(&host.desired);
        let ebpf =
            loader::single(load::OBJECT, &directory, config, programs).unwrap_or_else(|error| panic!("{error:?}"));
        let mut maps = Maps::open(&directory).unwrap_or_else(|error| panic!("{error:?}"));
        let liveness = LivenessMaps::open(&directory).unwrap_or_else(|error| panic!("{error:?}"));
        let paths = PathMaps::open(&directory).unwrap_or_else(|error| panic!("{error:?}"));
        Globals::open(&directory).expect("the global data").unfit().set(host.unfit);
        let opened = open(&directory);
        std::fs::remove_dir_all(&pins).expect("remove the pins; the maps stay open");
        install::install(&mut maps, &host.desired).unwrap_or_else(|error| panic!("{error:?}"));
        // Only the timer makes a node stale, and it does not run here.
        maps.node.set(host.desired.node);
        let mut kernel = Self { ebpf, maps, liveness, paths, hash_key: host.desired.node.hash_key };
        kernel.copy_changes(host);
        (kernel, opened)
    }

    /// Copies what a test changed in the host's tables outside [`DesiredTables`].
    fn copy_changes(&mut self, host: &MemoryTables) {
        let maps = &mut self.maps;
        for (&id, &word) in host.neighbours.borrow().iter() {
            let peer = host.desired.neighbours[&id].peer;
            install::set_neighbour(maps, id, word & !RESOLVED, peer).expect("set a neighbour");
        }
        for (mac, forwarded_by) in &host.peer_macs {
            maps.peer_macs.insert(mac, forwarded_by.0, 0).expect("set a node's MAC address");
        }
        for (vip, interface) in &host.held {
            let set = match vip {
                IpAddr::V4(_) => maps.held4.insert(address(*vip).words[0], interface, 0),
                IpAddr::V6(_) => maps.held6.insert(address(*vip), interface, 0),
            };
            set.expect("hold a VIP");
        }
        for (path, word) in &host.paths_off {
            maps.path_alive.set(*path, *word);
        }
        for (&id, pool) in &host.pools {
            let maglev_entries = batch::new_array(&host.tables[&pool.table], "MAGLEV_TABLES").expect("make a table");
            let table = maps.pools.get(id).table;
            maps.pool_tables.set(table.into(), &maglev_entries, 0).expect("put a table in place");
            maps.pools.set(id, Pool { table, ..*pool });
        }
        self.paths.set_monitor_config(&host.monitor_rules).expect("configure the path monitors");
        self.copy_heartbeat_state(host);
    }

    /// Copies the heartbeat configuration, this node's status and the sent requests.
    fn copy_heartbeat_state(&mut self, host: &MemoryTables) {
        self.liveness.set_heartbeat_config(&host.heartbeat_config).expect("configure heartbeats");
        let status = &host.local_status;
        let installed = self.liveness.local_status();
        installed.node_status.store(status.node_status.load());
        installed.applied.store(status.applied.load());
        installed.slots.store(status.slots.load());
        installed.pools.store(status.pools.load());
        installed.synced_at.store(status.synced_at.load());
        for (node, interface) in all_links() {
            let tx = &host.link_tx[link(node, interface) as usize];
            let installed_tx = self.liveness.link_tx(NodeId(node), interface);
            installed_tx.nonce_base.store(tx.nonce_base.load());
            installed_tx.sequence.store(tx.sequence.load());
        }
    }

    /// Runs the program on a frame. Returns the XDP action and the resulting frame.
    pub(crate) fn run(&self, frame: &[u8]) -> (u32, Vec<u8>) {
        run(&self.ebpf, "redirector", frame)
    }

    /// Runs the program on a frame that has only `linear` bytes in linear memory, and returns the XDP action. `None` if
    /// the kernel cannot make such a frame, as before Linux 6.18.
    pub(crate) fn run_fragmented(&self, frame: &[u8], linear: u32) -> Option<u32> {
        let program: &Xdp = self.ebpf.program("redirector")?.try_into().expect("it is an XDP program");
        // The second field of `struct xdp_md` is `data_end`.
        let context = [0, linear, 0, 0, 0, 0].map(u32::to_ne_bytes).concat();
        let options = TestRunOptions { data_in: Some(frame), ctx_in: Some(&context), ..TestRunOptions::default() };
        Some(program.test_run(options).ok()?.return_value)
    }

    /// Compiles the tables of a changed configuration, with the ids that the maps already have.
    pub(crate) fn compile(&self, config: &Config) -> DesiredTables {
        let key = config.cluster.key.expect("the configuration has a key").0;
        compile(config, key, &fixtures::node::links(config), self.registry()).expect("the configuration compiles")
    }

    /// Installs other tables in the maps.
    pub(crate) fn install(&mut self, desired: &DesiredTables) {
        install::install(&mut self.maps, desired).unwrap_or_else(|error| panic!("{error:?}"));
    }

    /// The registry of ids and names.
    pub(crate) fn registry(&self) -> Registry {
        self.maps.registry().unwrap_or_else(|error| panic!("{error:?}"))
    }

    /// Collects garbage after changes, as the agent does periodically.
    pub(crate) fn collect_garbage(&mut self, desired: &mut DesiredTables) -> GcStats {
        let task = ScanTask::new(desired, BTreeSet::new());
        let scan = FlowScan::run(task, &self.maps, &self.maps.flows).unwrap_or_else(|error| panic!("{error:?}"));
        install::collect_garbage(&mut self.maps, desired, &scan).unwrap_or_else(|error| panic!("{error:?}"))
    }

    /// The counter of a reason, summed over all CPUs.
    pub(crate) fn counted(&self, reason: Reason) -> u64 {
        self.maps.counters.reason(reason)
    }

    /// Denied packets by service, priority and reason.
    pub(crate) fn denied(&self) -> Vec<((u16, u8, DenyReason), u64)> {
        let denied = self.maps.denied().expect("read the counters").into_iter();
        let mut denied: Vec<_> = denied.map(|(key, count)| (key.parts(), count)).collect();
        denied.sort_unstable_by_key(|(key, _)| (key.0, key.1, key.2 as u8));
        denied
    }

    /// The cells of the passive check.
    pub(crate) fn flow_samples(&self) -> impl Iterator<Item = &FlowSample> {
        self.paths.flow_samples()
    }

    /// The flow events since the last call.
    pub(crate) fn flow_events(&mut self) -> Vec<FlowEvent> {
        let map = self.ebpf.map_mut("FLOW_EVENTS").expect("a map");
        let mut ring = RingBuf::try_from(map).expect("a ring");
        std::iter::from_fn(|| ring.next().and_then(|bytes| read_event(&bytes))).collect()
    }

    /// The flow entries, reduced to the fields that do not depend on the clock.
    pub(crate) fn flows(&self) -> Vec<(bool, u32, u16, bool)> {
        let flows = self.maps.flows.iter(&self.hash_key);
        let mut flows: Vec<_> = flows.map(|flow| super::fields((flow.v6, flow.entry))).collect();
        flows.sort_unstable();
        flows
    }
}

/// The compiled decap program.
pub(crate) struct Decap {
    ebpf: Ebpf,
    reasons: PerCpuArray<MapData, u64>,
}

impl Decap {
    /// Loads the program with the tables of this backend.
    pub(crate) fn load(Backend { sources, vips, addresses, config }: &Backend) -> Self {
        let (pins, directory) = pins();
        let mut ebpf = load::open_decap(&directory).unwrap_or_else(|error| panic!("{error:?}"));
        std::fs::remove_dir_all(&pins).expect("remove the pins; the maps stay open");
        load::program(&mut ebpf, "redirector_decap").unwrap_or_else(|error| panic!("{error:?}"));
        for (name, addresses) in [("DECAP_SOURCES", sources), ("DECAP_VIPS", vips), ("DECAP_ADDRESSES", addresses)] {
            let mut map = LpmTrie::<_, [u32; 4], u32>::try_from(ebpf.map_mut(name).expect("a map")).expect("a trie");
            for ip in addresses {
                map.insert(&Key::new(128, mapped(*ip).words), 1, 0).expect("insert an address");
            }
        }
        let mut map =
            Array::<_, DecapParams>::try_from(ebpf.map_mut("DECAP_CONFIG").expect("a map")).expect("an array");
        map.set(0, config, 0).expect("set the configuration");
        let reasons = ebpf.take_map("DECAP_REASONS").expect("a map").try_into().expect("a per-CPU array");
        Self { ebpf, reasons }
    }

    /// Runs the program on a frame. Returns the XDP action and the resulting frame.
    pub(crate) fn run(&self, frame: &[u8]) -> (u32, Vec<u8>) {
        run(&self.ebpf, "redirector_decap", frame)
    }

    /// The counter of a reason, summed over all CPUs.
    pub(crate) fn counted(&self, reason: Reason) -> u64 {
        self.reasons.get(&(reason as u32), 0).expect("read a counter").iter().sum()
    }
}
