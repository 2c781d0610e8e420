//! Tests that each fault leads to its finding, and that a good host has none.

use std::time::Duration;

use redirector_base::netlink::{DefaultRoute, Routes, XdpFeatures};
use redirector_config::{DecapConfig, HeartbeatTiming, XdpMode};
use redirector_dataplane::program::drivers::{Hardware, Nic};
use redirector_types::net::interface::AttachedMode;

use super::{backend, *};

fn good_host() -> Host {
    Host {
        kernel: "6.12.3-amd64".into(),
        kernel_build: "#1 SMP PREEMPT_DYNAMIC".into(),
        kernel_features: vec![KernelFeature { name: "timers in BPF", is_present: Some(true) }],
        can_load: true,
        cpus: 4,
        jit: Some(1),
        bpffs: vec!["/sys/fs/bpf".into()],
        memlock: None,
        realtime_us: Some(950_000),
        wakeups: Some(WakeupLatency { p50_us: 20, p99_us: 90, max_us: 200, realtime: true, steal_percent: 0.0 }),
        heartbeat: HeartbeatTiming::FAST,
        mode: XdpMode::Auto,
    }
}

fn good_interface() -> Interface {
    Interface {
        name: "eth0".into(),
        kind: None,
        driver: Some("ice".into()),
        hardware: Hardware::default(),
        up: true,
        carrier: true,
        mtu: 1600,
        page: 4096,
        far_end: None,
        far_end_tx_checksum: None,
        controller: None,
        alb_bond: None,
        guest_ports: Vec::new(),
        programs: Vec::new(),
        features: Some(ALL),
        trial: None,
        driver_drops: Some(0),
        native_mtu: None,
        queues: Some(4),
        lro: Some(false),
        gro_hw_is_fixed: Some(false),
        rx_checksum: Some(true),
        tx_checksum: Some(true),
        vlan_stripping: Some(false),
        rp_filter: Some(2),
        forwarding4: Some(true),
        forwarding6: Some(true),
    }
}

const ALL: XdpFeatures =
    XdpFeatures { native: true, redirect: true, transmit: true, receive_frags: true, transmit_frags: true };

fn program(name: &str, mode: AttachedMode) -> Program {
    Program { id: 7, name: Some(name.into()), mode, holders: Vec::new() }
}

/// Asserts that exactly one finding contains `words`, with this level, and with a fix if it is a warning or an error.
fn expect(findings: &[Finding], level: Level, words: &str) {
    let found: Vec<_> = findings.iter().filter(|finding| finding.message.contains(words)).collect();
    assert!(matches!(found[..], [finding] if finding.level == level), "{level:?} of {words:?}: {findings:#?}");
    assert!(level < Level::Warning || found[0].fix.is_some(), "no fix: {found:?}");
}

#[test]
fn good_host_has_no_warnings() {
    let facts = Facts { host: good_host(), interfaces: vec![good_interface()] };
    let findings = evaluate(&facts);
    let worst = findings.iter().map(|finding| finding.level).max();
    assert_eq!(worst, Some(Level::Note), "{findings:#?}");
    expect(&findings, Level::Note, "itself sends to a VIP are not seen");
    expect(&findings, Level::Ok, "precise enough for heartbeat = \"extreme\"");
    expect(&findings, Level::Ok, "native XDP (driver `ice`)");
}

#[test]
fn virtual_machine_is_precise_enough_for_default_heartbeats() {
    let wakeups = WakeupLatency { p50_us: 24, p99_us: 13_000, max_us: 15_000, realtime: true, steal_percent: 7.5 };
    let host = Host { wakeups: Some(wakeups), heartbeat: HeartbeatTiming::STANDARD, ..good_host() };
    expect(&evaluate(&Facts { host, interfaces: vec![good_interface()] }), Level::Ok, "heartbeat = \"standard\"");
}

#[test]
fn each_host_fault_is_found() {
    use Level::{Error, Note, Ok, Warning};
    let slow = WakeupLatency { p50_us: 60, p99_us: 40_000, max_us: 90_000, realtime: true, steal_percent: 0.1 };
    type Fault = fn(&mut Host);
    let cases: [(Fault, Level, &str); 18] = [
        (|host| host.kernel_build = "#1 SMP PREEMPT_RT".into(), Error, "built with PREEMPT_RT"),
        (|host| host.can_load = false, Error, "without CAP_BPF"),
        (|host| host.kernel_features[0].is_present = Some(false), Error, "6.12.3-amd64 lacks timers in BPF"),
        (|host| host.kernel_features[0].is_present = None, Note, "could not probe for timers in BPF"),
        (|host| host.kernel = "5.14.0-503.el9".into(), Ok, "el9 has the required features"),
        (|host| host.kernel = "mainline".into(), Ok, "mainline has the required features"),
        (|host| host.jit = Some(0), Warning, "interpreted"),
        (|host| host.bpffs.clear(), Error, "not mounted"),
        (|host| host.memlock = Some(8 << 20), Warning, "only 8192 KiB"),
        (|host| host.memlock = None, Ok, "sufficient"),
        (|host| host.realtime_us = Some(0), Warning, "real-time priority is not permitted"),
        (|host| host.wakeups.as_mut().unwrap().realtime = false, Warning, "real-time priority is not permitted"),
        (|host| host.wakeups = None, Note, "could not be tested"),
        (|host| host.wakeups.as_mut().unwrap().p99_us = 3_000, Ok, "heartbeat = \"fast\""),
        (|host| host.wakeups.as_mut().unwrap().max_us = 5_000, Ok, "heartbeat = \"fast\""),
        (|host| host.wakeups.as_mut().unwrap().p99_us = 20_000, Warning, "only for heartbeat = \"standard\""),
        (|host| host.wakeups.as_mut().unwrap().max_us = 200_000, Warning, "suspect this node without cause"),
        (|host| host.wakeups.as_mut().unwrap().steal_percent = 9.0, Warning, "9.0 % of CPU time stolen"),
    ];
    for (break_it, level, words) in cases {
        let mut host = good_host();
        break_it(&mut host);
        expect(&evaluate(&Facts { host, interfaces: vec![good_interface()] }), level, words);
    }
    assert!(slow.fits(Duration::from_millis(100), 3) && !slow.fits(Duration::from_millis(10), 3));
    expect(&evaluate(&Facts { host: good_host(), interfaces: Vec::new() }), Error, "no interface is up");
}

fn virtio_without_guest_offloads(interface: &mut Interface) {
    interface.driver = Some("virtio_net".into());
    interface.gro_hw_is_fixed = Some(true);
}

#[test]
fn each_interface_fault_is_found() {
    use Level::{Error, Note, Ok, Warning};
    const NONE: XdpFeatures =
        XdpFeatures { native: false, redirect: false, transmit: false, receive_frags: false, transmit_frags: false };
    const NO_FRAGS: XdpFeatures = XdpFeatures { receive_frags: false, transmit_frags: false, ..ALL };
    type Fault = fn(&mut Interface);
    const NO_TRANSMIT: XdpFeatures = XdpFeatures { transmit: false, ..ALL };
    let cases: [(Fault, Level, &str); 46] = [
        (|it| it.features = Some(NONE), Warning, "has no native XDP"),
        (|it| it.features = Some(XdpFeatures { redirect: false, ..ALL }), Warning, "cannot redirect"),
        (|it| it.features = Some(NO_TRANSMIT), Note, "only while a program is attached"),
        (
            |it| (it.features, it.kind) = (Some(NO_TRANSMIT), Some("veth".into())),
            Warning,
            "this veth's peer has no XDP program",
        ),
        (
            |it| {
                it.features = Some(NO_TRANSMIT);
                it.kind = Some("veth".into());
                it.programs = vec![program("redirector", AttachedMode::Native)];
            },
            Error,
            "this veth's peer has no XDP program",
        ),
        (|it| it.driver_drops = Some(5), Warning, "dropped 5 frames"),
        (|it| it.features = None, Note, "does not report"),
        (|it| it.trial = Some(Err("Invalid argument".into())), Warning, "rejected a native XDP program: Invalid"),
        (|it| (it.features, it.trial) = (None, Some(Result::Ok(()))), Ok, "native XDP works"),
        (|it| it.up = false, Error, "is down"),
        (|it| it.carrier = false, Warning, "no carrier"),
        (|it| it.programs = vec![program("xdp_dispatcher", AttachedMode::Native)], Error, "another XDP program"),
        (|it| it.programs = vec![program("redirector", AttachedMode::Native)], Ok, "our program"),
        (
            |it| it.controller = Some(Controller { name: "bond0".into(), kind: Some("bond".into()) }),
            Error,
            "member of the bond bond0",
        ),
        (
            |it| it.controller = Some(Controller { name: "br0".into(), kind: Some("bridge".into()) }),
            Error,
            "port of the bridge br0",
        ),
        (|it| it.kind = Some("bond".into()), Note, "is a bond"),
        (|it| it.kind = Some("vlan".into()), Warning, "is a vlan"),
        (|it| (it.mtu, it.features) = (9000, Some(NO_FRAGS)), Warning, "only packets that fit into a page"),
        (|it| (it.mtu, it.features) = (9000, None), Warning, "many drivers"),
        (
            |it| (it.mtu, it.features) = (9000, Some(XdpFeatures { transmit_frags: false, ..ALL })),
            Warning,
            "cannot be redirected to it",
        ),
        (|it| it.mtu = 9000, Ok, "supported by the driver's XDP"),
        (|it| (it.mtu, it.page, it.features) = (9000, 65_536, Some(NO_FRAGS)), Ok, "native XDP"),
        (|it| it.mtu = 1500, Note, "do not fit into a tunnel"),
        (|it| it.queues = Some(1), Warning, "1 receive queue for 4 CPUs"),
        (|it| it.queues = Some(2), Note, "2 receive queues for 4 CPUs"),
        (|it| (it.queues, it.kind) = (Some(1), Some("veth".into())), Note, "1 receive queue for"),
        (|it| it.queues = None, Ok, "native XDP"),
        (|it| it.lro = Some(true), Note, "LRO is on; the agent switches that off"),
        (|it| it.alb_bond = Some("bond0".into()), Error, "bond0 has mode balance-alb"),
        (|it| it.guest_ports = vec!["tap0".into()], Note, "a guest with TSO, such as the one behind tap0"),
        (|it| (it.mtu, it.features) = (9000, Some(NONE)), Warning, "has no native XDP"),
        (|it| (it.trial, it.native_mtu) = (Some(Err("Invalid".into())), Some(3000)), Warning, "3000 works"),
        (|it| (it.trial, it.native_mtu) = (Some(Err("Invalid".into())), Some(3000)), Ok, "with a smaller MTU"),
        (virtio_without_guest_offloads, Warning, "does not offer `ctrl_guest_offloads`"),
        (virtio_without_guest_offloads, Warning, "send incomplete checksums"),
        (|it| it.driver = Some("virtio_net".into()), Ok, "native XDP (driver `virtio_net`)"),
        (|it| it.rx_checksum = Some(false), Note, "the CPU verifies the checksums"),
        (|it| it.kind = Some("veth".into()), Warning, "checksums stay incomplete"),
        (|it| it.vlan_stripping = Some(true), Note, "removes VLAN tags"),
        (|it| it.rp_filter = Some(1), Note, "rp_filter is strict"),
        (|it| it.rp_filter = Some(0), Ok, "native XDP"),
        (|it| it.forwarding4 = Some(false), Note, "IPv4 forwarding is off"),
        (|it| it.forwarding6 = Some(false), Note, "IPv6 forwarding is off"),
        (|it| it.forwarding6 = None, Ok, "native XDP"),
        (|it| it.driver = None, Ok, "driver `unknown`"),
        (
            |it| it.programs = vec![Program { name: None, ..program("", AttachedMode::Generic) }],
            Error,
            "`?` (generic, id 7)",
        ),
    ];
    for (break_it, level, words) in cases {
        let mut interface = good_interface();
        break_it(&mut interface);
        expect(&evaluate(&Facts { host: good_host(), interfaces: vec![interface] }), level, words);
    }
}

/// Returns a bond of one NIC with 4 queues, on a host with 8 CPUs.
fn bond_of(driver: &str, mtu: u32, has_redirects: bool) -> Interface {
    let nic = Nic { name: "eth0".into(), driver: Some(driver.into()), mtu, queues: Some(4) };
    let hardware = Hardware { nics: vec![nic], has_redirects, cpus: 8, has_large_pages: false };
    let has_frags = !["ixgbe", "igc", "other"].contains(&driver);
    let features = Some(XdpFeatures { receive_frags: has_frags, transmit_frags: has_frags, ..ALL });
    Interface { name: "bond0".into(), hardware, mtu, features, ..good_interface() }
}

#[test]
fn limits_of_drivers_are_errors_only_if_they_stop_the_node() {
    use Level::{Error, Note, Warning};
    use XdpMode::{Auto, Generic, Native};
    for (driver, mtu, has_redirects, mode, level, words) in [
        ("mlx5_core", 9000, false, Auto, Warning, "above 3498, the driver of eth0 gives native XDP frames that it"),
        ("mlx5_core", 1600, true, Auto, Warning, "eth0 has 4 queues for 8 CPUs"),
        ("i40e", 1600, false, Auto, Note, "if the node has another interface"),
        ("ixgbe", 9000, false, Auto, Warning, "above 3050, the driver of eth0 refuses"),
        ("ixgbe", 9000, false, Native, Error, "above 3050, the driver of eth0 refuses"),
        ("igc", 1600, false, Auto, Warning, "above 1500"),
        ("igc", 1600, false, Native, Error, "above 1500"),
        ("other", 9000, false, Auto, Warning, "fit into a page"),
        ("other", 9000, false, Native, Error, "fit into a page"),
        ("igb", 1600, false, Auto, Note, "restarts eth0 when native XDP is attached or detached"),
        ("bnxt_en", 1600, false, Auto, Note, "replaced by an upgrade"),
    ] {
        let findings = |mode| {
            evaluate(&Facts {
                host: Host { mode, ..good_host() },
                interfaces: vec![bond_of(driver, mtu, has_redirects)],
            })
        };
        let worst = |mode| findings(mode).iter().map(|finding| finding.level).max();
        expect(&findings(mode), level, words);
        assert_eq!([worst(mode), worst(Generic)], [Some(level), Some(Note)], "{driver}, {mtu}, {mode:?}");
    }
}

#[test]
fn generic_xdp_needs_no_warnings_about_gro_and_mtu() {
    let features = XdpFeatures { native: false, ..ALL };
    let interface = Interface { mtu: 9000, features: Some(features), ..good_interface() };
    let findings = evaluate(&Facts { host: good_host(), interfaces: vec![interface] });
    assert!(
        !findings.iter().any(|finding| finding.message.contains("GRO") || finding.message.contains("MTU")),
        "{findings:#?}"
    );
}

#[test]
fn fixes_escape_interface_names_for_sysctl() {
    let interface = Interface { name: "eth0.7".into(), forwarding4: Some(false), ..good_interface() };
    let findings = evaluate(&Facts { host: good_host(), interfaces: vec![interface] });
    let fix = findings.iter().find(|finding| finding.message.contains("IPv4 forwarding")).and_then(|it| it.fix.clone());
    assert_eq!(fix.as_deref(), Some("sysctl -w net.ipv4.conf.eth0/7.forwarding=1"));
    assert!(
        findings.iter().any(|finding| finding.message.contains("`reply-via-kernel`")),
        "the counter in `get stats` is named"
    );
}

fn decap() -> DecapConfig {
    DecapConfig {
        interfaces: vec!["eth0".into()],
        sources: vec!["10.77.1.0/24".parse().unwrap()],
        vips: ["10.77.100.1", "203.0.113.0/28", "2001:db8:100::1"].map(|text| text.parse().unwrap()).into(),
        cluster: 1,
        path_heartbeat_key: None,
    }
}

fn good_backend() -> backend::Facts {
    let local = [("10.77.100.1", 32), ("203.0.113.0", 24), ("2001:db8:100::1", 128)];
    backend::Facts {
        name: "eth0".into(),
        interface: Ok(Interface {
            programs: vec![program("redirector_deca", AttachedMode::Native)],
            ..good_interface()
        }),
        addresses: vec![("10.77.2.1".parse().unwrap(), 16)],
        routes: Routes {
            local: local.map(|(address, length)| (address.parse().unwrap(), length)).into(),
            default: Vec::new(),
        },
        arp_ignore: Some(1),
        arp_announce: Some(2),
    }
}

#[test]
fn good_backend_has_no_warnings() {
    let findings = backend::evaluate(&decap(), &good_backend());
    assert!(findings.iter().all(|finding| finding.level == Level::Ok), "{findings:#?}");
    assert_eq!(findings.iter().filter(|finding| finding.message == "is a local address").count(), 3);
}

#[test]
fn each_backend_fault_is_found() {
    use Level::{Error, Note, Ok, Warning};
    fn interface(facts: &mut backend::Facts) -> &mut Interface {
        facts.interface.as_mut().unwrap()
    }
    fn announces(facts: &mut backend::Facts, v4: u32, v6: u32) {
        interface(facts).mtu = 1500;
        let route = |v6, mss| DefaultRoute { v6, interface: 2, advmss: Some(mss) };
        facts.routes.default = vec![route(false, v4), route(true, v6)];
    }
    type Fault = fn(&mut DecapConfig, &mut backend::Facts);
    let cases: [(Fault, Level, &str); 18] = [
        (|decap, _| decap.sources.clear(), Error, "every tunnel packet is dropped"),
        (|decap, _| decap.sources.push("0.0.0.0/0".parse().unwrap()), Warning, "0.0.0.0/0: any host"),
        (|_, facts| facts.routes.local.retain(|(_, length)| *length != 32), Error, "is not local on this host"),
        (|_, facts| facts.routes.local.retain(|(_, length)| *length != 128), Error, "is not local on this host"),
        (|_, facts| facts.routes.local[1].1 = 30, Error, "some of its addresses are not"),
        (|_, facts| facts.interface = Err("there is no interface `eth0`".into()), Error, "there is no interface"),
        (|_, facts| interface(facts).up = false, Error, "is down"),
        (|_, facts| interface(facts).programs.clear(), Warning, "not attached"),
        (|_, facts| interface(facts).programs[0].mode = AttachedMode::Generic, Warning, "several times slower"),
        (|_, facts| interface(facts).programs[0].name = Some("other".into()), Error, "another XDP program"),
        (|_, facts| interface(facts).mtu = 1500, Warning, "IPv4 packets of 1500 bytes do not fit"),
        (|_, facts| interface(facts).mtu = 1500, Warning, "IPv6 packets of 1500 bytes do not fit"),
        (|_, facts| announces(facts, 1408, 1388), Ok, "the announced TCP segment size fits"),
        (|_, facts| announces(facts, 1409, 1388), Warning, "IPv4 packets of 1500 bytes do not fit"),
        (|_, facts| interface(facts).rp_filter = Some(1), Warning, "rp_filter is strict"),
        (|_, facts| facts.arp_ignore = Some(0), Warning, "answers ARP"),
        (|_, facts| facts.arp_announce = Some(1), Warning, "sends ARP requests"),
        (|_, facts| (facts.arp_ignore, facts.addresses) = (Some(0), Vec::new()), Note, "answers ARP"),
    ];
    for (break_it, level, words) in cases {
        let mut decap = decap();
        let mut facts = good_backend();
        break_it(&mut decap, &mut facts);
        expect(&backend::evaluate(&decap, &facts), level, words);
    }
}
