//! A node whose configuration names VLAN interfaces.

use std::net::{IpAddr, Ipv4Addr};

use etherparse::ArpOperation;
use fixtures::decode::decode;
use fixtures::neighbour::{arp, solicitation, source_option, tagged, who_has};
use fixtures::node;
use fixtures::node::{mac, mac_of, send};
use fixtures::packet::{ROUTER, tcp};
use redirector_base::net::arp_nd::packet::announcement;
use redirector_dataplane::maps::in_memory::MemoryTables;
use redirector_ebpf::reason::Reason;
use redirector_ebpf::tables::path::RESOLVED;
use redirector_tables::address::mac_word;
use redirector_tables::desired::ids::Registry;
use redirector_tables::desired::{CompileError, DesiredTables, HostInterface, Links, Vlan, compile};

use super::{VIP4, VIP6};

/// Kernel indices of `eth0`, `eth0.12` and `eth0.13`.
const NIC: u32 = 2;
const VLAN_12: u32 = 112;
const VLAN_13: u32 = 113;
/// The bits of priority 5 in a tag.
const PRIORITY: u16 = 5 << 13;

/// Returns a configuration with `eth0.12`, and one backend with this address and path.
fn configuration(backend: &str, path: &str) -> String {
    format!(
        "[node]\nname = \"n1\"\n\
         [cluster]\nkey = \"000102030405060708090a0b0c0d0e0f\"\nca = \"a\"\ncertificate = \"b\"\nprivate_key = \"c\"\n\
         [[interface]]\nname = \"eth0.12\"\n[[vip]]\naddress = \"{VIP4}\"\n\
         [[service]]\nname = \"web\"\nvip = \"{VIP4}\"\nprotocol = \"tcp\"\nports = 80\nstateful = false\npool = \"web\"\n\
         [[pool]]\nname = \"web\"\nprobe = {{ kind = \"neighbour\" }}\n\
         backend = [{{ name = \"b\", address = \"{backend}\", path = [{{ {path} }}] }}]\n"
    )
}

/// Compiles a configuration on a host with the VLANs 12 and 13 on `eth0`.
fn desired(text: &str) -> Result<DesiredTables, CompileError> {
    let config = node::parse(text);
    let mut links: Links = node::links(&config);
    for (id, index) in [(12, VLAN_12), (13, VLAN_13)] {
        let addresses = vec![IpAddr::from([10, id as u8, 0, 1])];
        let vlan = Some(Vlan { nic: "eth0".into(), id });
        links.insert(
            format!("eth0.{id}"),
            HostInterface { index, mtu: 1_400, addresses, vlan, ..links["eth0"].clone() },
        );
    }
    compile(&config, [7; 16], &links, Registry::default())
}

fn tables(text: &str) -> MemoryTables {
    node::tables_of(desired(text).unwrap(), &node::parse(text))
}

#[test]
fn path_gets_nic_and_tag_and_is_checked_in_its_vlan() {
    let with_nic = |path| configuration("10.13.0.9", path) + "[[interface]]\nname = \"eth0\"\n";
    for (text, vlan, index) in [
        (configuration("10.12.0.9", ""), 12, VLAN_12),
        (configuration("10.12.0.9", "interface = \"eth0.12\", vlan = 12"), 12, VLAN_12),
        (with_nic("interface = \"eth0\", vlan = 13"), 13, VLAN_13),
    ] {
        let tables = tables(&text);
        let DesiredTables { interfaces, neighbours, watched, paths, .. } = &tables.desired;
        let attached: Vec<u32> = interfaces.iter().map(|it| it.ifindex).filter(|index| *index != 0).collect();
        assert_eq!(attached, [NIC]);
        let hop = neighbours.values().next().unwrap();
        let checks = watched.values().next().unwrap();
        assert_eq!((hop.interface, paths.values().next().unwrap().mtu), (index, 1_400));
        let probe = checks.probe.as_ref().unwrap();
        let services = checks.services.as_ref().unwrap();
        assert_eq!((&probe.interface, probe.follows_routes), (&format!("eth0.{vlan}"), false));
        assert_eq!((services.host.ifindex, services.host.path.vlan), (index, 0), "the kernel adds the tag");

        let out = decode(&send(&tables, &tcp("192.0.2.7:40000", "198.51.100.1:80").tags(&[12]).bytes()).bytes);
        assert_eq!((out.to, out.from, &out.tags[..]), (mac_of(hop.address), mac(1, 0), &[vlan][..]));
    }
}

#[test]
fn contradictory_vlans_are_rejected() {
    let other_tag = desired(&configuration("10.12.0.9", "interface = \"eth0.12\", vlan = 14"));
    assert!(matches!(other_tag, Err(CompileError::OtherVlan { own: 12, vlan: 14, .. })));
    let member = |id| {
        format!(
            "[[member]]\nname = \"n{id}\"\naddress = \"10.12.0.{id}\"\ninterface = \"eth0.12\"\n\
             link = [{{ address = \"10.13.0.{id}\", interface = \"eth0.13\" }}]\n"
        )
    };
    let text = configuration("10.12.0.9", "") + "[[interface]]\nname = \"eth0.13\"\n";
    assert!(matches!(desired(&(text + &member(1) + &member(2))), Err(CompileError::SharedNic { .. })));
}

#[test]
fn vip_is_answered_for_only_in_its_vlan() {
    let mut tables = tables(&configuration("10.12.0.9", ""));
    let asker = "fe80::7".parse().unwrap();
    for (request, reason) in [
        (who_has(VIP4, (ROUTER, [198, 51, 100, 7].into())), Reason::ArpReplySent),
        (solicitation(VIP6, ROUTER, asker, &source_option(ROUTER)).bytes(), Reason::NdReplySent),
        (solicitation(VIP6, ROUTER, asker, &[]).bytes(), Reason::NdReplySent),
    ] {
        tables.held = [(VIP4.into(), NIC), (VIP6.into(), NIC)].into();
        let untagged_reply = send(&tables, &request).bytes;
        for (held_on, tag, is_answered) in [
            (NIC, PRIORITY, true),
            (NIC, 12, false),
            (VLAN_12, 12, true),
            (VLAN_12, PRIORITY | 12, true),
            (VLAN_12, PRIORITY, false),
            (VLAN_12, 13, false),
            (VLAN_12, 14, false),
        ] {
            tables.held.values_mut().for_each(|index| *index = held_on);
            let done = send(&tables, &tagged(&request, tag));
            let (reason, frame) = if is_answered { (reason, &untagged_reply) } else { (Reason::OtherHost, &request) };
            assert_eq!(
                (done.verdict.reason, done.bytes),
                (reason, tagged(frame, tag)),
                "held on {held_on}, tag {tag:x}"
            );
        }
        tables.held.values_mut().for_each(|index| *index = VLAN_12);
        assert_eq!(send(&tables, &request).verdict.reason, Reason::OtherHost, "an untagged request");
    }
}

#[test]
fn next_hop_is_learnt_only_in_its_vlan() {
    const NEW: [u8; 6] = [2, 0xaa, 0, 0, 0, 9];
    let hop4 = Ipv4Addr::new(10, 12, 0, 9);
    let hop6 = "2001:db8:12::9".parse().unwrap();
    let mut advertisement = announcement(hop6, NEW, false).remove(0);
    advertisement[..6].copy_from_slice(&mac(1, 0));
    let arp_reply = arp(ArpOperation::REPLY, mac(1, 0), (NEW, hop4), (mac(1, 0), [10, 12, 0, 1].into()));
    for (hop, reply) in [(hop4.into(), arp_reply), (hop6, advertisement)] {
        let tables = tables(&configuration(&hop.to_string(), ""));
        for (frame, known) in
            [(reply.clone(), mac_of(hop)), (tagged(&reply, 13), mac_of(hop)), (tagged(&reply, 12), NEW)]
        {
            send(&tables, &frame);
            assert_eq!(tables.neighbours.borrow().values().collect::<Vec<_>>(), [&(mac_word(known) | RESOLVED)]);
        }
    }
}
